"""Reading any range of a point, from the same authenticated pages and pieces as a restore.

Always holds:
- A block reads as zeros, or is reported as a hole, only if the point's index says so (I3).
- A read fetches only its own pages and pieces, unless it continues a long sequential read.
"""

from __future__ import annotations

import re
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial

import trio

from sheepfs.admin.backup.targets import index
from sheepfs.admin.backup.targets.fetch_cache import Fetch, FetchCache
from sheepfs.admin.backup.targets.index import (
    PAGE_BYTES,
    PAGE_SEGMENTS,
    SEGMENT_BLOCKS,
    SEGMENT_BYTES,
    Page,
    Piece,
    Segment,
)
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Repository, pack_name
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.runtime.tasks import plain_errors

_CHUNK_BYTES = 1 << 20
"""The unit in which sequential reads are detected."""
_SEQUENTIAL_CHUNKS = 4
_MOST_CHUNKS_AHEAD = 16
_RECENT_CHUNKS = 256
_REFERENCE_BYTES = 300
"""About what a `Piece` takes in memory."""
_SAME_OWNER = re.compile(rb"(.)\1*", re.DOTALL)
_DATA, _HOLE = re.compile(rb"[^\0]"), re.compile(rb"\0")
"""Match a block in `Segment.owners`."""
_PAGES_PER_SEEK = 2
_CACHE_BYTES = 16 << 20
_FETCH_S = 300.0


class _PieceData:
    """The contents of a piece, in which blocks can be looked up. Raises DamagedError."""

    def __init__(self, piece: Piece, contents: bytes) -> None:
        self._pack = pack_name(piece.backup, piece.pack)
        self._contents = memoryview(contents)
        # For each run: its first block in the segment, and the offset of that block in `contents`.
        self._starts, self._offsets = array("l"), array("l")
        try:
            self._offsets.append(index.header_bytes(contents))
            for start, end in index.runs_in(contents):
                self._starts.append(start)
                self._offsets.append(self._offsets[-1] + (end - start) * BLOCK_SIZE)
        except struct.error:
            raise self._damage() from None
        if self._offsets[-1] != len(contents):
            raise self._damage()

    def size_bytes(self) -> int:
        return len(self._contents)

    def blocks(self, start: int, end: int) -> Iterator[memoryview]:
        """Yield the data of the segment's blocks [start, end)."""
        while start < end:
            run = bisect_right(self._starts, start) - 1
            if run < 0:
                raise self._damage()
            whole_run = self._contents[self._offsets[run] : self._offsets[run + 1]]
            first = self._starts[run]
            data = whole_run[(start - first) * BLOCK_SIZE : (end - first) * BLOCK_SIZE]
            if not data:
                raise self._damage()
            yield data
            start += len(data) // BLOCK_SIZE

    def _damage(self) -> DamagedError:
        return DamagedError(f"{self._pack} is damaged: it lacks blocks that the index names")


class PointReader:
    """An open point. Points that have pages or pieces in common share them in the cache."""

    def __init__(self, repository: Repository, cache: FetchCache, point: Point) -> None:
        self.point = point
        self._repository = repository
        self._cache = cache
        self._pages_with_data = sorted(point.pages)
        self._streaks: dict[int, int] = {}
        """For each chunk that was read recently: how many chunks in a row end with it.

        One position would not do, since a guest goes on reading while QEMU copies its disk.
        """

    async def read(self, offset: int, length: int) -> memoryview:
        """Return a range, which is short only at the end of the disk.

        Raises:
            DamagedError: an object that the range needs is missing or altered.
            SheepError: the target cannot be read.
        """
        end = min(offset + length, self.point.size)
        if offset >= end:
            return memoryview(b"")
        # Begin all fetches before waiting for one: an aged point has many small pieces.
        runs: list[tuple[Fetch[_PieceData] | None, int, int]] = []
        for number, first, last in _segments(offset, end):
            segment = (await self._cache.wait(self._page(number))).get(number) or Segment()
            pieces = self._pieces(number, segment, first, last)
            spans = (run.span() for run in _SAME_OWNER.finditer(segment.owners, first, last))
            runs += [(pieces.get(segment.owners[start]), start, stop) for start, stop in spans]
        self._read_ahead(offset, end)
        parts: list[bytes | memoryview] = []
        for fetch, first, last in runs:
            if fetch is None:
                parts.append(bytes((last - first) * BLOCK_SIZE))
            else:
                parts += (await self._cache.wait(fetch)).blocks(first, last)
        data = memoryview(parts[0] if len(parts) == 1 else b"".join(parts))
        return data[offset % BLOCK_SIZE :][: end - offset]

    async def seek_data(self, offset: int) -> int | None:
        """Return the first offset from this one on that may have data; None if there is none."""
        pages = self._pages_with_data
        for position in range(bisect_left(pages, offset // PAGE_BYTES), len(pages)):
            start = max(offset, pages[position] * PAGE_BYTES)
            if (found := await self._find_in_page(_DATA, start)) is not None:
                return found if found < self.point.size else None
        return None

    async def seek_hole(self, offset: int) -> int | None:
        """Return where the data at an offset ends; None if the offset is outside the disk.

        Gigabytes of unbroken data are reported in several parts, with empty holes between them.
        QEMU stands still during a seek, so a seek must not fetch the whole index of a full disk.
        """
        if offset >= self.point.size:
            return None
        for _ in range(_PAGES_PER_SEEK):
            if (found := await self._find_in_page(_HOLE, offset)) is not None:
                return min(found, self.point.size)
            offset = _end_of_page(offset)
        return min(offset, self.point.size)

    async def _find_in_page(self, kind: re.Pattern[bytes], offset: int) -> int | None:
        """Return the first offset of `_DATA` or a `_HOLE` in the rest of an offset's page."""
        try:
            page = await self._cache.wait(self._page(offset // SEGMENT_BYTES))
        except SheepError:
            # The page counts as data, so the program reads it and gets the error then. If the
            # seek failed instead, a program might take that for the end of the data.
            return offset if kind is _DATA else None
        for number, first, _ in _segments(offset, _end_of_page(offset)):
            if number not in page:
                if kind is _HOLE:
                    return max(offset, number * SEGMENT_BYTES)
            elif block := kind.search(page[number].owners, first):
                return max(offset, number * SEGMENT_BYTES + block.start() * BLOCK_SIZE)
        return None

    def _page(self, segment: int) -> Fetch[Page]:
        """Begin to fetch the page that has a segment."""
        number = segment // PAGE_SEGMENTS
        if number not in self.point.pages:
            return Fetch(result={})
        key = self.point.pages[number], number
        return self._cache.start(key, partial(self._load_page, number), _page_bytes)

    async def _load_page(self, number: int) -> Page:
        page = await self._repository.page(self.point, number)
        for segment in page.values():
            valid_owners = bytes(range(len(segment.pieces) + 1))
            if segment.owners.translate(None, delete=valid_owners):
                raise DamagedError(f"page {number} of the index names a piece that it lacks")
        return page

    def _pieces(
        self, number: int, segment: Segment, first: int, last: int
    ) -> dict[int, Fetch[_PieceData]]:
        """Begin to fetch the pieces of a segment's blocks [first, last); return them by owner."""
        fetches = {}
        for owner in dict.fromkeys(segment.owners[first:last]):
            if owner:
                key = number, segment.pieces[owner - 1]
                request = partial(self._load_piece, *key)
                fetches[owner] = self._cache.start(key, request, _PieceData.size_bytes)
        return fetches

    async def _load_piece(self, segment: int, piece: Piece) -> _PieceData:
        return _PieceData(piece, await self._repository.piece(segment, piece))

    def _read_ahead(self, offset: int, end: int) -> None:
        """Begin to fetch what follows a sequential read, but no more than it has read so far."""
        streak = self._record(offset, end)
        if streak < _SEQUENTIAL_CHUNKS:
            return
        # A small cache would drop the pieces before they are read.
        ahead = min(min(streak, _MOST_CHUNKS_AHEAD) * _CHUNK_BYTES, self._cache.limit_bytes // 8)
        for number, first, last in _segments(end, min(end + ahead, self.point.size)):
            # If the page has not arrived yet, the next chunk will fetch its pieces.
            if segment := (self._page(number).result or {}).get(number):
                self._pieces(number, segment, first, last)

    def _record(self, offset: int, end: int) -> int:
        """Note a read. Return the length of the streak that it extends, in chunks, or else 0."""
        extended = 0
        for chunk in range(offset // _CHUNK_BYTES, (end - 1) // _CHUNK_BYTES + 1):
            streak = self._streaks.get(chunk - 1, 0) + 1
            if streak > self._streaks.get(chunk, 0):
                self._streaks[chunk] = extended = streak
            if len(self._streaks) > _RECENT_CHUNKS:
                del self._streaks[next(iter(self._streaks))]
        return extended


def _segments(offset: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Yield each segment that a range of bytes touches, with the blocks [first, last) in it."""
    block, end_block = offset // BLOCK_SIZE, -(-end // BLOCK_SIZE)
    while block < end_block:
        number, first = divmod(block, SEGMENT_BLOCKS)
        count = min(SEGMENT_BLOCKS - first, end_block - block)
        yield number, first, first + count
        block += count


def _end_of_page(offset: int) -> int:
    return (offset // PAGE_BYTES + 1) * PAGE_BYTES


def _page_bytes(page: Page) -> int:
    return sum(len(each.owners) + len(each.pieces) * _REFERENCE_BYTES for each in page.values())


@asynccontextmanager
async def opened(repository: Repository, point: Point) -> AsyncIterator[PointReader]:
    """Yield a reader with a small cache of its own."""
    with plain_errors():
        async with trio.open_nursery() as nursery:
            yield PointReader(repository, FetchCache(nursery, _CACHE_BYTES, _FETCH_S), point)
            nursery.cancel_scope.cancel()


async def first_bytes(repository: Repository, point: Point, length: int) -> bytes:
    """Return the beginning of a point. Raises SheepError."""
    async with opened(repository, point) as reader:
        return bytes(await reader.read(0, length))
