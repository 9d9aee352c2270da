"""Reading a point, or what differs between two, in the order of the disk and without spooling."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import NamedTuple, TypeAlias

import trio

from sheepfs.api.backups import index
from sheepfs.api.backups.index import PAGE_BYTES, SEGMENT_BYTES, Page, Piece, Run, Segment
from sheepfs.api.backups.inventory import mark
from sheepfs.api.backups.points import Point
from sheepfs.api.backups.repository import Repository, pack_name, page_name
from sheepfs.api.backups.store import DamagedError
from sheepfs.api.backups.verifying import mismatch
from sheepfs.api.transfer import digests
from sheepfs.api.transfer.access import chunks
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.tasks import gather, in_order

_BATCHES_IN_FLIGHT = 4
_REQUESTS_IN_FLIGHT = 16

Write: TypeAlias = Callable[[int, bytes], Awaitable[None]]
"""Takes an offset and up to 4 MiB."""
Punch: TypeAlias = Callable[[int, int], Awaitable[None]]
"""Takes the offset and length of a range that becomes zeros."""


class _Fetch(NamedTuple):
    """A batch of up to 4 MiB. Small pieces come together, or latency would set the pace."""

    segment: int
    pieces: list[Piece]


class _Emit(NamedTuple):
    """All pieces of a segment are there."""

    segment: int
    pieces: list[Piece]
    owners: bytes
    """Of the blocks to write."""
    zeroed: list[Run]


async def read_point(
    repository: Repository,
    point: Point,
    write: Write,
    since: tuple[Point, Punch] | None = None,
    emptied: Collection[int] = (),
    skipped: list[tuple[int, int]] | None = None,
) -> int:
    """Pass a point's data to `write`, each piece authenticated first; return how many bytes.

    A whole point is compared with its digests at the end. Damage is marked in the target.

    Args:
        since: leave out what is the same in this other point, and punch what only it has.
        emptied: segments that count as zeros in that point.
        skipped: go on past damage, and add its ranges [start, end) in bytes to this list.

    Raises:
        DamagedError: an object is missing or altered, or the data is not that of its source.
        VdiNotFoundError: the point was pruned meanwhile.
    """
    reader = _Reader(repository, point, may_skip=skipped is not None)
    try:
        total = await reader.read(write, since, emptied)
    except DamagedError as error:
        await reader.report()
        raise DamagedError(f"point {point.id} ({point}) cannot be restored: {error}") from error
    if skipped is not None and reader.skipped:
        await reader.report()
        for start, end in sorted(reader.skipped):
            follows = skipped and skipped[-1][1] == start
            skipped.append((skipped.pop()[0] if follows else start, end))
    return total


class _Reader:
    """One pass over a point."""

    def __init__(self, repository: Repository, point: Point, may_skip: bool) -> None:
        self.skipped: list[tuple[int, int]] = []
        self._repository = repository
        self._point = point
        self._may_skip = may_skip
        self._requests = trio.Semaphore(_REQUESTS_IN_FLIGHT)
        self._bad_objects: set[str] = set()
        self._bad_pieces: set[Piece] = set()

    async def report(self) -> None:
        """Mark what was found damaged. Raises VdiNotFoundError if a prune explains it."""
        if not await self._repository.is_listed(self._point.id):
            raise VdiNotFoundError(f"point {self._point.id} was pruned while it was read")
        await mark(self._repository, self._bad_objects)

    async def read(
        self, write: Write, since: tuple[Point, Punch] | None, emptied: Collection[int]
    ) -> int:
        """See `read_point`."""
        # Never cleared: only blocks that a piece has just covered are taken from it.
        blocks = bytearray(SEGMENT_BYTES)
        point, total = self._point, 0
        hasher = None if since or point.digests is None else digests.Hasher()
        jobs = self._plan(since[0] if since else None, emptied)
        async with in_order(self._fetch, jobs, _BATCHES_IN_FLIGHT) as results:
            async for result in results:
                if isinstance(result, list):
                    while result:
                        index.lay_over(blocks, result.pop(0))
                    continue
                for start, end in _places(result.segment, self._good_runs(result), point.size):
                    for first, last in chunks(start, end):
                        at = first % SEGMENT_BYTES
                        data = memoryview(blocks)[at : at + last - first]
                        if hasher:
                            hasher.add(first, data)
                        await write(first, bytes(data))
                    total += end - start
                if since:
                    for start, end in _places(result.segment, result.zeroed, point.size):
                        await since[1](start, end - start)
        if hasher:
            wrong = digests.unequal(hasher.finish(), point.digests or {})
            for number in sorted(wrong - {start // PAGE_BYTES for start, _ in self.skipped}):
                self._skip_page(number, DamagedError(mismatch(number)))
        return total

    def _skip(self, name: str, error: DamagedError) -> None:
        self._bad_objects.add(name)
        if not self._may_skip:
            raise error

    def _skip_page(self, number: int, error: DamagedError) -> None:
        point = self._point
        self._skip(page_name(point.pages.get(number, point.id), number), error)
        self.skipped.append((number * PAGE_BYTES, min((number + 1) * PAGE_BYTES, point.size)))

    def _good_runs(self, job: _Emit) -> list[Run]:
        """Leave out the blocks of bad pieces: an older piece's data must not show through."""
        bad = {n for n, piece in enumerate(job.pieces, 1) if piece in self._bad_pieces}
        lost = index.runs_of(job.owners.translate(bytes(n in bad for n in range(256))))
        self.skipped += _places(job.segment, lost, self._point.size)
        return index.runs_of(job.owners.translate(bytes(n * (n not in bad) for n in range(256))))

    async def _fetch(self, job: _Fetch | _Emit) -> list[bytes] | _Emit:
        if isinstance(job, _Emit):
            return job
        fetched = await gather(partial(self._piece, job.segment), job.pieces)
        return [data for _, data in fetched if data]

    async def _piece(self, segment: int, piece: Piece) -> bytes:
        try:
            async with self._requests:
                return await self._repository.piece(segment, piece)
        except DamagedError as error:
            self._skip(pack_name(piece.backup, piece.pack), error)
            self._bad_pieces.add(piece)
            return b""

    async def _page(self, number: int) -> Page:
        try:
            return await self._repository.page(self._point, number)
        except DamagedError as error:
            self._skip_page(number, error)
            return {}

    async def _plan(
        self, base: Point | None, emptied: Collection[int]
    ) -> AsyncGenerator[_Fetch | _Emit]:
        pages, old_pages = self._point.pages, base.pages if base else {}
        touched = {number // index.PAGE_SEGMENTS for number in emptied}
        for page_number in sorted({*pages, *old_pages}):
            if pages.get(page_number) == old_pages.get(page_number) and page_number not in touched:
                continue
            new = await self._page(page_number)
            old = await self._repository.page(base, page_number) if base else {}
            old = {number: segment for number, segment in old.items() if number not in emptied}
            for number in sorted({*new, *old}):
                segment = new.get(number) or Segment()
                if segment == old.get(number):
                    continue
                owners, zeroed = index.difference(segment, old.get(number))
                for batch in _batches(segment.pieces[n - 1] for n in sorted(set(owners) - {0})):
                    yield _Fetch(number, batch)
                yield _Emit(number, segment.pieces, owners, zeroed)


def _batches(pieces: Iterable[Piece]) -> list[list[Piece]]:
    batches: list[list[Piece]] = []
    room = 0
    for piece in pieces:
        if piece.blocks > room:
            batches.append([])
            room = index.PIECE_BLOCKS
        batches[-1].append(piece)
        room -= piece.blocks
    return batches


def _places(segment: int, runs: list[Run], size: int) -> list[tuple[int, int]]:
    """Return runs as ranges of bytes, cut at the end of the disk."""
    at = segment * SEGMENT_BYTES
    spans = ((at + start * BLOCK_SIZE, at + end * BLOCK_SIZE) for start, end in runs)
    return [(start, min(end, size)) for start, end in spans if start < size]
