"""The bitmaps of used blocks, one at the head of each segment and table file.

A file begins with two *sides* of two copies of its bitmap. A checkpoint writes the side that the
manifests do not name. Only counts stay in memory.

Always holds:
- A lost bitmap counts as full. Only its owner frees a block, so none gets two.
- All methods block, and one thread at a time calls those that write.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import product
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import FileDisk, fits, write_all
from storaged.store.segments.files import TABLES, Extents, Files, extents
from storaged.store.superblock import LOST_SEGMENT

log = logging.getLogger(__name__)


class Bitmap(NamedTuple):
    """What the manifests say of a file. With nothing `used`, its bitmap is not read."""

    used: int = 0
    side: int = 0
    checksum: int = 0
    has_long_run: bool = True


class Bitmaps:
    """Opens the files from the address `base` on. A free run of `long` blocks counts as long."""

    def __init__(self, files: Files, base: int, bitmaps: Sequence[Bitmap], long: int) -> None:
        self.summaries = list(bitmaps)
        self._files = files
        self._is_data = base != TABLES
        self.first = base // files.span
        """The number of the file with index 0."""
        self._bitmap_blocks = -(-files.span // (8 * BLOCK_SIZE))
        self.head = 4 * self._bitmap_blocks
        """The blocks that the bitmaps take in each file."""
        self._long_run = bytes(-(-long // 8))
        self._body = -(-self.head // 8), files.span // 8
        """The bytes of a bitmap in which a long run may lie."""
        for index in range(len(bitmaps)):
            self._open(index)
        with suppress(FileNotFoundError):
            while True:  # Those that were added since the checkpoint.
                files.open_segment(self.first + len(self.summaries))
                self.summaries.append(Bitmap())

    def _open(self, index: int) -> None:
        try:
            self._files.open_segment(self.first + index)
        except FileNotFoundError:
            if not self._is_data:
                raise
            self._files.on_loss(f"{LOST_SEGMENT}{index}", f"segments/{index} is missing")
            self._files.open_segment(index, create=True)

    def mend(self, taken: Iterable[int]) -> set[int]:
        """Report and complete the segments that lack data, after a replay; return those to sync."""
        files, mended = self._files, set()
        taken_runs = self.by_file(extents(taken))
        ends = {index: runs[-1][1] - index * files.span for index, runs in taken_runs.items()}
        while len(self.summaries) <= max(ends, default=-1):
            self._open(len(self.summaries))
            self.summaries.append(Bitmap())
        for index, bitmap in enumerate(self.summaries):
            (fd,) = files.segments[index]
            # A large drive has too many bitmaps to read them all.
            is_small = files.disk.allocated(fd) < (self.head + bitmap.used) * BLOCK_SIZE
            if index in ends or is_small or not files.has_full_length(fd):
                data = self.read(index)
                end = max(ends.get(index, 0), int.from_bytes(data or b"", "little").bit_length())
                if data is None or (end and not files.reaches(fd, end - 1)):
                    path = f"{LOST_SEGMENT}{index}"
                    files.on_loss(path, f"{path} is cut short, stale or damaged")
                    self.allocate_again(range(index * files.span, index * files.span + self.head))
                    files.disk.truncate(fd, files.span * BLOCK_SIZE)
                    mended.add(index)
                if data is None:
                    self._store(index, bytearray(self.load(index)))
        return mended

    def allocate_again(self, addresses: Iterable[int]) -> bool:
        """Give blocks in use room, and keep their content; return whether all have it."""
        files = self._files
        if isinstance(files.disk, FileDisk):
            fitted = [fits(files.allocate, start, end) for start, end in extents(addresses)]
            return all(fitted)
        return fits(files.write, {at: files.read(at, 1) for at in addresses})

    def fill_holes(self) -> bool:
        """Allocate the bitmaps and pages that a sparse copy left out; return whether they fit."""
        files, blocks = self._files, self.head if self._is_data else self._files.span
        numbers = range(self.first, self.first + len(self.summaries))
        fitted = [files.fill_holes(fd, blocks) for n in numbers for fd in files.segments[n]]
        return all(fitted)

    def by_file(self, runs: Extents) -> dict[int, list[Sequence[int]]]:
        """Return those runs that lie in these files, by index and in their order."""
        span, found = self._files.span, dict[int, list[Sequence[int]]]()
        for run in runs:
            if (run[0] < TABLES) == self._is_data:
                found.setdefault(run[0] // span - self.first, []).append(run)
        return found

    def change(self, index: int, taken: Extents, freed: Extents) -> None:
        """Write a file's bitmap for the next checkpoint."""
        data = bytearray(self.load(index))
        for runs, is_used in ((taken, True), (freed, False)):
            for address, end in runs:
                start, count = address % self._files.span, end - address
                low, high = start // 8, (start + count + 7) // 8
                bits, mask = int.from_bytes(data[low:high], "little"), (1 << count) - 1 << start % 8
                bits = bits | mask if is_used else bits & ~mask
                data[low:high] = bits.to_bytes(high - low, "little")
        self._store(index, data)

    def load(self, index: int) -> bytes:
        """Return a bitmap, in which the bits of used blocks are set."""
        if data := self.read(index):
            return data
        folder = "segments" if self._is_data else "tables"
        log.error("%s/%d has lost its bitmap: its free blocks stay unused", folder, index)
        full = (1 << self._files.span) - (1 << self.head)
        return full.to_bytes(self._bitmap_blocks * BLOCK_SIZE, "little")

    def read(self, index: int) -> bytes | None:
        """Like `load`, but return None if no copy fits its checksum."""
        files, bitmap, size = self._files, self.summaries[index], self._bitmap_blocks
        if not bitmap.used:
            return bytes(size * BLOCK_SIZE)
        fds = files.segments[self.first + index]
        for fd, copy in product(fds, (bitmap.side, bitmap.side + 2)):
            data = files.read_file(fd, copy * size, size)
            if xxh3_64_intdigest(data) == bitmap.checksum:
                return data
        return None

    def _store(self, index: int, data: bytearray) -> None:
        side = 1 - self.summaries[index].side
        for fd, copy in product(self._files.segments[self.first + index], (side, side + 2)):
            write_all(self._files.disk, fd, data, copy * len(data))
        used, is_long = (
            int.from_bytes(data).bit_count(),
            data.find(self._long_run, *self._body) >= 0,
        )
        self.summaries[index] = Bitmap(used, side, xxh3_64_intdigest(data), is_long)
