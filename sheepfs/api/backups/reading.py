"""Reading a point, or what differs between two, in the order of the disk and without spooling."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import NamedTuple, TypeAlias

import trio

from sheepfs.api.backups import index
from sheepfs.api.backups.index import SEGMENT_BYTES, Piece, Run, Segment
from sheepfs.api.backups.points import Point
from sheepfs.api.backups.repository import Repository
from sheepfs.api.backups.store import DamagedError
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
    written: list[Run]
    zeroed: list[Run]


async def read_point(
    repository: Repository,
    point: Point,
    write: Write,
    since: tuple[Point, Punch] | None = None,
    emptied: Collection[int] = (),
) -> int:
    """Pass a point's data to `write`, each piece authenticated first; return how many bytes.

    Args:
        since: leave out what is the same in this other point, and punch what only it has.
        emptied: segments that count as zeros in that point.

    Raises:
        DamagedError: an object is missing or altered.
        VdiNotFoundError: the point was pruned meanwhile.
    """

    requests = trio.Semaphore(_REQUESTS_IN_FLIGHT)

    async def fetch_piece(segment: int, piece: Piece) -> bytes:
        async with requests:
            return await repository.piece(segment, piece)

    async def fetch(job: _Fetch | _Emit) -> list[bytes] | _Emit:
        if isinstance(job, _Emit):
            return job
        return [data for _, data in await gather(partial(fetch_piece, job.segment), job.pieces)]

    # Never cleared: only blocks that a piece has just covered are taken from it.
    blocks = bytearray(SEGMENT_BYTES)
    total = 0
    jobs = _plan(repository, point, since[0] if since else None, emptied)
    try:
        async with in_order(fetch, jobs, _BATCHES_IN_FLIGHT) as results:
            async for result in results:
                if isinstance(result, list):
                    while result:
                        index.lay_over(blocks, result.pop(0))
                    continue
                for start, end in _places(result.segment, result.written, point.size):
                    for first, last in chunks(start, end):
                        at = first % SEGMENT_BYTES
                        await write(first, bytes(memoryview(blocks)[at : at + last - first]))
                    total += end - start
                if since:
                    for start, end in _places(result.segment, result.zeroed, point.size):
                        await since[1](start, end - start)
    except DamagedError as error:
        if not await repository.is_listed(point.id):
            raise VdiNotFoundError(f"point {point.id} was pruned while it was read") from error
        raise DamagedError(f"point {point.id} ({point}) cannot be restored: {error}") from error
    return total


async def _plan(
    repository: Repository, point: Point, base: Point | None, emptied: Collection[int]
) -> AsyncGenerator[_Fetch | _Emit]:
    old_pages = base.pages if base else {}
    touched = {number // index.PAGE_SEGMENTS for number in emptied}
    for page_number in sorted({*point.pages, *old_pages}):
        is_same = point.pages.get(page_number) == old_pages.get(page_number)
        if is_same and page_number not in touched:
            continue
        new = await repository.page(point, page_number)
        old = await repository.page(base, page_number) if base else {}
        old = {number: segment for number, segment in old.items() if number not in emptied}
        for number in sorted({*new, *old}):
            segment = new.get(number) or Segment()
            if segment == old.get(number):
                continue
            owners, zeroed = index.difference(segment, old.get(number))
            for batch in _batches(segment.pieces[n - 1] for n in sorted(set(owners) - {0})):
                yield _Fetch(number, batch)
            yield _Emit(number, index.runs_of(owners), zeroed)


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
