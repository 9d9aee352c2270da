"""Reading a point, or what differs between two, in the order of the disk and without spooling."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator
from typing import NamedTuple, TypeAlias

import trio

from sheepfs.admin.backup.targets import index, pins
from sheepfs.admin.backup.targets.checkpoints import NOTHING, Checkpoint, Reached
from sheepfs.admin.backup.targets.index import PAGE_BYTES, SEGMENT_BYTES, Page, Piece, Run, Segment
from sheepfs.admin.backup.targets.inventory import mark
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Repository, pack_name, page_name
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.backup.targets.verifying import mismatch
from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.access import chunks
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, split
from sheepfs.runtime.tasks import gather, in_order

_BATCHES_IN_FLIGHT = 4
_REQUESTS_IN_FLIGHT = 16

Write: TypeAlias = Callable[[int, bytes], Awaitable[None]]
"""Takes an offset and up to 4 MiB."""
Punch: TypeAlias = Callable[[int, int], Awaitable[None]]
"""Takes the offset and length of a range that becomes zeros."""


class _Job(NamedTuple):
    """A batch of up to 4 MiB. Small pieces come together, or latency would set the pace."""

    segment: int
    pieces: list[Piece]
    """All of the segment."""
    owners: bytes
    """Of the blocks to write."""
    batch: list[int]
    """The owners to fetch."""
    ready: Run
    """The whole objects that this batch completes."""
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
    reader = Reader(repository, point, may_skip=skipped is not None)
    base, punch = since or (None, None)
    async with pins.pinned(repository, [point.id, base.id] if base else [point.id]):
        total = await reader.read(write, punch, base, emptied)
    if skipped is not None:
        skipped += reader.skipped
    return total


class Reader:
    """One pass over a point, which the caller pins.

    Attributes:
        skipped: the ranges [start, end) of damage, in bytes.
    """

    def __init__(self, repository: Repository, point: Point, may_skip: bool) -> None:
        self.skipped: list[tuple[int, int]] = []
        self._repository = repository
        self._point = point
        self._may_skip = may_skip
        self._requests = trio.Semaphore(_REQUESTS_IN_FLIGHT)
        self._bad_objects: set[str] = set()
        self._bad_pieces: set[Piece] = set()

    async def read(
        self,
        write: Write,
        punch: Punch | None = None,
        base: Point | None = None,
        emptied: Collection[int] = (),
        start: Checkpoint = NOTHING,
        reached: Reached | None = None,
    ) -> int:
        """See `read_point`. With `base` or `start`, the caller compares the digests."""
        point = self._point
        hasher = None if base or start.stages or point.digests is None else digests.Hasher()
        try:
            jobs = self._plan(base, emptied, start)
            total = await self._run(jobs, write, punch, hasher, reached)
            wrong = digests.unequal(hasher.finish(), point.digests or {}) if hasher else set()
            for number in sorted(wrong - {first // PAGE_BYTES for first, _ in self.skipped}):
                self._skip_page(number, DamagedError(mismatch(number)))
        except DamagedError as error:
            await self._report()
            raise DamagedError(f"point {point.id} ({point}) cannot be restored: {error}") from error
        if self.skipped:
            await self._report()
        merged: list[tuple[int, int]] = []
        for first, end in sorted(self.skipped):
            follows = merged and merged[-1][1] == first
            merged.append((merged.pop()[0] if follows else first, end))
        self.skipped = merged
        return total

    async def read_newest(
        self, number: int, write: Write, punch: Punch, is_complete: Callable[[], bool]
    ) -> int:
        """Punch a page's holes, then read its blocks from the newest backup backwards.

        Args:
            is_complete: ends the reading early.

        Returns: how many bytes were read. Raises: see `read_point`.
        """
        point, total = self._point, 0

        async def jobs(backups: Collection[str]) -> AsyncGenerator[_Job]:
            for at, segment in sorted(page.items()):
                table = bytes(n * (p.backup in backups) for n, p in enumerate(segment.pieces, 1))
                if any(table):
                    owners = bytes(segment.owners.translate((b"\0" + table).ljust(256, b"\0")))
                    for job in _jobs(at, segment.pieces, owners, []):
                        yield job

        try:
            page = await self._page(number)
            for at in range(number * index.PAGE_SEGMENTS, (number + 1) * index.PAGE_SEGMENTS):
                holes = index.runs_of((page.get(at) or Segment()).owners.translate(_only(0)))
                for start, end in _places(at, holes, point.size):
                    await punch(start, end - start)
            for backups in _rounds(page):
                if is_complete():
                    break
                total += await self._run(jobs(backups), write, None, None, None)
        except DamagedError as error:
            await self._report()
            raise DamagedError(f"point {point.id} ({point}) cannot be restored: {error}") from error
        return total

    async def _report(self) -> None:
        """Mark what was found damaged. Raises VdiNotFoundError if a prune explains it."""
        if not await self._repository.is_listed(self._point.id):
            raise VdiNotFoundError(f"point {self._point.id} was pruned while it was read")
        await mark(self._repository, self._bad_objects)

    async def _run(
        self,
        jobs: AsyncGenerator[_Job],
        write: Write,
        punch: Punch | None,
        hasher: digests.Hasher | None,
        reached: Reached | None,
    ) -> int:
        blocks, size, total = _Blocks(), self._point.size, 0
        async with in_order(self._fetch, jobs, _BATCHES_IN_FLIGHT) as results:
            async for job, fetched in results:
                while fetched:
                    blocks.add(job.owners, *fetched.pop())
                for start, end in _places(job.segment, job.zeroed, size):
                    assert punch
                    await punch(start, end - start)
                for start, end in _places(job.segment, self._good_runs(job), size):
                    for first, last in chunks(start, end):
                        data = blocks.take(first % SEGMENT_BYTES, last - first)
                        if hasher:
                            hasher.add(first, data)
                        await write(first, data)
                    total += end - start
                # Without digests, a later attempt would not notice what this one has skipped.
                if reached and not (self.skipped and self._point.digests is None):
                    end = job.segment * SEGMENT_BYTES + job.ready[1] * BLOCK_SIZE
                    await reached(min(end, size), total)
        return total

    def _skip(self, name: str, error: DamagedError) -> None:
        self._bad_objects.add(name)
        if not self._may_skip:
            raise error

    def _skip_page(self, number: int, error: DamagedError) -> None:
        point = self._point
        self._skip(page_name(point.pages.get(number, point.id), number), error)
        self.skipped.append((number * PAGE_BYTES, min((number + 1) * PAGE_BYTES, point.size)))

    def _good_runs(self, job: _Job) -> list[Run]:
        """Return the blocks that are ready, less those of bad pieces."""
        owners = bytes(job.ready[0]) + job.owners[slice(*job.ready)]
        if bad := {n for n, piece in enumerate(job.pieces, 1) if piece in self._bad_pieces}:
            lost = index.runs_of(owners.translate(bytes(n in bad for n in range(256))))
            self.skipped += _places(job.segment, lost, self._point.size)
            owners = owners.translate(bytes(n * (n not in bad) for n in range(256)))
        return index.runs_of(owners)

    async def _fetch(self, job: _Job) -> tuple[_Job, list[tuple[int, bytes]]]:
        fetched = await gather(lambda n: self._piece(job.segment, job.pieces[n - 1]), job.batch)
        return job, [(owner, data) for owner, data in fetched if data]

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
        self, base: Point | None, emptied: Collection[int], start: Checkpoint
    ) -> AsyncGenerator[_Job]:
        point = self._point
        pages, old_pages = point.pages, base.pages if base else {}
        touched = {number // index.PAGE_SEGMENTS for number in emptied}
        for page in sorted({*pages, *old_pages}):
            if pages.get(page) == old_pages.get(page) and page not in touched:
                continue
            # A full backup stores unchanged pages anew.
            is_as_base = page not in touched and page * PAGE_BYTES >= start.end_bytes
            if base and is_as_base and _has_same_digest(point, base, page):
                continue
            if pages.get(page, point.id) <= start.held_at((page + 1) * PAGE_BYTES - 1):
                continue
            new = await self._page(page)
            old = await self._repository.page(base, page) if base else {}
            old = {number: segment for number, segment in old.items() if number not in emptied}
            for number in range(page * index.PAGE_SEGMENTS, (page + 1) * index.PAGE_SEGMENTS):
                is_begun = number * SEGMENT_BYTES < start.end_bytes
                if new.get(number) == old.get(number) and (base or not is_begun):
                    continue
                segment = new.get(number) or Segment()
                owners, zeroed = index.difference(segment, old.get(number))
                if is_begun:
                    owners = _lacking(number, segment, owners, start)
                    end = min((number + 1) * SEGMENT_BYTES, start.end_bytes)
                    if start.held_at(end - 1) != point.id:
                        zeroed = index.runs_of(segment.owners.translate(_only(0)))
                for job in _jobs(number, segment.pieces, owners, zeroed):
                    yield job


class _Blocks:
    """The runs of a segment's blocks that wait for the rest of their objects."""

    def __init__(self) -> None:
        self._runs: dict[int, bytes] = {}
        """By offset. They are copies, so that a few blocks do not keep a whole piece."""

    def add(self, owners: bytes, owner: int, contents: bytes) -> None:
        """Take the blocks that a piece owns."""
        owned, rest = owners.translate(_only(owner)), memoryview(contents)
        at = index.header_bytes(contents)
        for start, end in index.runs_in(contents):
            for first, last in index.runs_of(owned[start:end]):
                data = rest[at + first * BLOCK_SIZE : at + last * BLOCK_SIZE]
                self._put((start + first) * BLOCK_SIZE, data)
            at += (end - start) * BLOCK_SIZE

    def _put(self, offset: int, data: memoryview) -> None:
        for number, within, length in split(offset, len(data)):
            self._runs[number * OBJECT_SIZE + within] = bytes(data[:length])
            data = data[length:]

    def take(self, offset: int, length: int) -> bytes:
        """Remove and return adjacent runs of one object; the disk's end may cut the last."""
        runs, end = [], offset + length
        while offset < end:
            runs.append(self._runs.pop(offset)[: end - offset])
            offset += len(runs[-1])
        return b"".join(runs)


def _has_same_digest(point: Point, other: Point, page: int) -> bool:
    digest = (point.digests or {}).get(page)
    return digest is not None and digest == (other.digests or {}).get(page)


def _only(owner: int) -> bytes:
    """Return the table that translates one owner to 1, and all others to 0."""
    return bytes(owner) + b"\1" + bytes(255 - owner)


def _lacking(number: int, segment: Segment, owners: bytes, start: Checkpoint) -> bytes:
    """Leave out the blocks whose pieces are no newer than the point that is there already.

    This needs no index of that point, which may have been pruned.
    """
    parts = []
    for at, some in index.by_object(number, owners).items():
        held = start.held_at(at * OBJECT_SIZE)
        table = bytes((0, *(n * (each.backup > held) for n, each in enumerate(segment.pieces, 1))))
        parts.append(some.translate(table.ljust(256, b"\0")))
    return b"".join(parts)


def _rounds(page: Page) -> Iterator[set[str]]:
    """Group the backups that a page has pieces of, newest first.

    Small backups are read together, or latency would set the pace. Beyond its first backup, a round
    has at most an eighth of all blocks before, which bounds what is read in vain.
    """
    blocks = Counter[str]()
    for piece in (piece for segment in page.values() for piece in segment.pieces):
        blocks[piece.backup] += piece.blocks
    waiting, total = sorted(blocks), 0
    while waiting:
        total += blocks[waiting[-1]]
        group, limit = {waiting.pop()}, total + total // 8
        while waiting and total + blocks[waiting[-1]] <= limit:
            total += blocks[waiting[-1]]
            group.add(waiting.pop())
        yield group


def _jobs(segment: int, pieces: list[Piece], owners: bytes, zeroed: list[Run]) -> Iterator[_Job]:
    """Fetch pieces in the order of their first use, so that each object is written early."""
    batch: list[int] = []
    room, done = index.PIECE_BLOCKS, 0
    for first, owner in sorted((owners.index(n), n) for n in set(owners) - {0}):
        if pieces[owner - 1].blocks > room:
            ready = first - first % BLOCKS_PER_OBJECT
            yield _Job(segment, pieces, owners, batch, (done, ready), zeroed)
            batch, zeroed, room, done = [], [], index.PIECE_BLOCKS, ready
        batch.append(owner)
        room -= pieces[owner - 1].blocks
    yield _Job(segment, pieces, owners, batch, (done, index.SEGMENT_BLOCKS), zeroed)


def _places(segment: int, runs: list[Run], size: int) -> list[tuple[int, int]]:
    """Return runs as ranges of bytes, cut at the end of the disk."""
    at = segment * SEGMENT_BYTES
    spans = ((at + start * BLOCK_SIZE, at + end * BLOCK_SIZE) for start, end in runs)
    return [(start, min(end, size)) for start, end in spans if start < size]
