"""Free space: a bitmap at the head of each file, and a pool of addresses that rows take from.

A file begins with two *sides* of two copies of its bitmap. A checkpoint writes the side that the
manifests do not name. Only counts stay in memory.

Always holds:
- The file system has durably allocated every address in the pool (S7).
- A freed address enters the pool only after `release` (S5).
- Pages are handed out lowest first and never punched, so a start on a full drive finds those again
  that were reserved for the checkpoint of its log.
- The loop owns `pool`. The methods block, and one thread at a time calls them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, filterfalse, groupby, islice
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError, ShortageError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.segments.files import TABLES, Files, extents
from storaged.segments.sizes import Sizes
from storaged.store.disk import fits, is_full, write_all

_USED, _FREE = b"10"


class Bitmap(NamedTuple):
    """What the manifests say of a file. With nothing `used`, its bitmap is not read."""

    used: int = 0
    side: int = 0
    checksum: int = 0


class Space:
    """The addresses from `base` on: 0 for segments, `TABLES` for table files."""

    def __init__(self, files: Files, sizes: Sizes, base: int, bitmaps: Sequence[Bitmap]) -> None:
        self.pool: list[int] = []
        """Taken from the end."""
        self.bitmaps = list(bitmaps)
        self._files = files
        self._sizes = sizes
        self._is_data = base != TABLES
        self._is_mine = range(base, base + TABLES).__contains__
        self._first = base // files.span
        self._bitmap_blocks = -(-files.span // (8 * BLOCK_SIZE))
        self._head = 4 * self._bitmap_blocks
        self._out: set[int] = set()
        """Free by the bitmaps, but in the pool, taken from it, or not yet released."""
        for index in range(len(bitmaps)):
            files.open_segment(self._first + index)
        with suppress(FileNotFoundError):
            while True:  # Those that were added since the checkpoint.
                files.open_segment(self._first + len(self.bitmaps))
                self.bitmaps.append(Bitmap())

    def claim(self, taken: Iterable[int]) -> None:
        """Keep the addresses that a replayed log has taken out of the pool."""
        self._out.update(filter(self._is_mine, taken))

    def provide(self, count: int) -> list[int]:
        """Return up to `count` addresses for the pool, highest first; fewer on a full drive."""
        files = self._files
        if self._is_data:
            count = min(count, files.disk.space().free // BLOCK_SIZE - self._sizes.reserve)
        found: list[int] = []
        try:
            for index in range(self._sizes.most_segments):
                if len(found) >= count:
                    break
                for start, end in extents(self._prepare(index, count - len(found))):
                    self._allocate(start, end, found)
        except OSError as error:
            if not isinstance(files.health.refuse(error, "allocation"), ShortageError):
                raise
        files.sync({address // files.span for address in found})
        self._out.update(found)
        return found[::-1]

    def record(self, taken: Iterable[int], freed: Iterable[int]) -> set[int]:
        """Write the bitmaps of the next checkpoint; return the segments to sync."""
        span = self._files.span
        states = dict.fromkeys(filter(self._is_mine, taken), _USED)
        self._out.difference_update(states)
        gone = dict.fromkeys(filter(self._is_mine, freed), _FREE)
        self._out.update(gone)
        states |= gone
        changed = set()
        for number, addresses in groupby(sorted(states), span.__rfloordiv__):
            digits = self._load(number - self._first)
            for address in addresses:
                digits[address % span] = states[address]
            self._store(number - self._first, digits)
            changed.add(number)
        return changed

    def release(self, freed: Iterable[int]) -> None:
        """Let addresses be used again, which no manifest names and nobody reads."""
        mine = list(filter(self._is_mine, freed))
        self._out.difference_update(mine)
        if self._is_data:
            for start, end in extents(mine):
                fits(self._files.punch, start, end)

    def punch_leftovers(self) -> None:
        """Give back what an earlier run had in its pool, or had freed and not yet punched."""
        files = self._files
        for index, bitmap in enumerate(self.bitmaps):
            # The file system counts its own records of a file's extents too.
            expected = self._head + bitmap.used + bitmap.used // 256
            if files.disk.allocated(files.segments[self._first + index][0]) > expected * BLOCK_SIZE:
                for run in self.free_runs(index):
                    fits(files.punch, run.start, run.stop)

    def free_runs(self, index: int) -> Iterator[range]:
        """Return the addresses of a file that are free by the last checkpoint."""
        start = (self._first + index) * self._files.span
        runs = re.compile(b"0+").finditer(self._load(index), self._head)
        return (range(start + run.start(), start + run.end()) for run in runs)

    def _prepare(self, index: int, count: int) -> list[int]:
        """Return up to `count` free addresses of a file, which is made if it is the next."""
        files, number = self._files, self._first + index
        if index == len(self.bitmaps):
            files.open_segment(number, create=True)
            self.bitmaps.append(Bitmap())
        if self.bitmaps[index].used == files.span - self._head:
            return []
        if not self.bitmaps[index].used:
            files.allocate(number * files.span, number * files.span + self._head)
        free = chain.from_iterable(self.free_runs(index))
        return list(islice(filterfalse(self._out.__contains__, free), count))

    def _allocate(self, start: int, end: int, found: list[int]) -> None:
        """Add a run to `found`, as far as the file system has room. Raises OSError there."""
        try:
            self._files.allocate(start, end)
        except OSError as error:
            if end - start == 1 or not is_full(error):
                raise
            self._allocate(start, (start + end) // 2, found)
            self._allocate((start + end) // 2, end, found)
        else:
            found += range(start, end)

    def _load(self, index: int) -> bytearray:
        """Return a bitmap as a binary digit for each block. Raises CorruptError."""
        files, bitmap, size = self._files, self.bitmaps[index], self._bitmap_blocks
        if not bitmap.used:
            return bytearray([_FREE]) * files.span
        for copy in (bitmap.side, bitmap.side + 2):
            data = files.read((self._first + index) * files.span + copy * size, size)
            if xxh3_64_intdigest(data) == bitmap.checksum:
                return bytearray(f"{int.from_bytes(data, 'little'):0{files.span}b}"[::-1], "ascii")
        raise CorruptError(f"both bitmaps of file {index} are damaged")

    def _store(self, index: int, digits: bytearray) -> None:
        side = 1 - self.bitmaps[index].side
        data = int(digits[::-1], 2).to_bytes(self._bitmap_blocks * BLOCK_SIZE, "little")
        fd = self._files.segments[self._first + index][0]
        for copy in (side, side + 2):
            write_all(self._files.disk, fd, data, copy * len(data))
        self.bitmaps[index] = Bitmap(digits.count(_USED), side, xxh3_64_intdigest(data))
