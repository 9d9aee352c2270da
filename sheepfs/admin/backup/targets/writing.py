"""Storing an image, or what changed in it, as a new point. Memory does not grow with its size."""

from __future__ import annotations

from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from io import BytesIO
from typing import NamedTuple, Protocol, runtime_checkable

import trio

from sheepfs.admin.backup.targets import index, pruning
from sheepfs.admin.backup.targets.index import (
    PAGE_SEGMENTS,
    SEGMENT_BLOCKS,
    Page,
    Piece,
    Run,
    Segment,
)
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import (
    Listing,
    Repository,
    pack_name,
    page_name,
    piece_label,
)
from sheepfs.admin.backup.targets.resuming import Leftovers, Sent, SumsOf, receipt
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.transfer.digests import SUM_BYTES, sums_of
from sheepfs.core.errors import NoSpaceError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.runtime.feedback import Moved
from sheepfs.runtime.tasks import for_each, in_order, plain_errors
from sheepfs.volume.stored_image import Change, Image

PACK_BYTES = 7 << 20
"""A pack is sent once it has this much: with two whole pieces, or more that compress."""
_PACK_BLOCKS = 1 << 15
"""Or this many blocks, however well they compress: that bounds its receipt."""
_RECEIPT_BLOCKS = 256
"""A pack with fewer is not worth a receipt."""
_PIECES_IN_FLIGHT = 4
_READS_IN_FLIGHT = 16
_UPLOADS_IN_FLIGHT = 2
_CLEAN_UP_S = 10.0


class BaseLostError(SheepError):
    """The point that a backup builds on was pruned, or its index or its snapshot is damaged."""


class Contents(Protocol):
    """What a backup needs of an `Image`."""

    size: int

    async def read(self, offset: int, length: int) -> bytes:
        """Read a range."""

    def extents(self) -> AsyncGenerator[tuple[int, int]]:
        """Yield the ranges that may hold data, in order."""

    def changes(self, older: Image) -> AsyncGenerator[Change]:
        """Yield the ranges that may differ, in order."""


@runtime_checkable
class _Shortcuts(Protocol):
    """What `Contents` may offer besides."""

    async def try_blocks(self, offsets: Iterable[int]) -> dict[int, bytes]:
        """See `Image.try_blocks`."""

    def known_sums(self, block: int, count: int) -> bytes:
        """Return the checksums of some blocks; fewer if they are not at hand."""


class Base(NamedTuple):
    """A point, and an image with the same contents."""

    point: Point
    image: Image


@dataclass(slots=True)
class _Changes:
    """What changed in one segment."""

    number: int
    written: list[Run] = field(default_factory=list)
    zeroed: list[Run] = field(default_factory=list)


class _NewPiece(NamedTuple):
    number: int
    segment: Segment
    runs: list[Run]


class _NewPage(NamedTuple):
    number: int
    page: Page


async def write_point(
    repository: Repository,
    draft: Point,
    image: Contents,
    base: Base | None,
    moved: Moved = lambda _count: None,
    check: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    digests: Callable[[], Mapping[int, int] | None] = lambda: None,
    *,
    sums: SumsOf | None = None,
    skipped: Moved = lambda _count: None,
    listing: Listing | None = None,
) -> Point:
    """Store an image, and return its point. What interrupted backups have sent is not sent again.

    Args:
        draft: the point, with a new id, but without its index.
        check: may raise to keep the point from appearing, after everything was read.
        digests: gives the point's digests at that time.
        sums: saves reading the image to compare it with what was sent.
        skipped: gets the bytes of the image that were sent before, as `moved` gets those read.
        listing: a recent one, which saves making another.

    Raises:
        BaseLostError: try again without this base.
        NoSpaceError: the target is full; what this attempt has sent is deleted.
        SheepError: the image cannot be read, or the target written.

    Cancellation: as after other errors, its objects stay for the next attempt, or for prune.
    """
    leftovers = Leftovers(repository, draft, sums or partial(_read_sums, image), skipped)
    await leftovers.begin(listing or await repository.listing(), base.point if base else None)
    if base and not await repository.is_listed(base.point.id):
        raise BaseLostError(f"point {base.point.id} was just pruned")
    try:
        point = await _Writer(repository, draft, image, base, moved, leftovers).write()
    except NoSpaceError:
        with suppress(SheepError):  # Or else no other disk could be backed up for days.
            await pruning.give_up(repository, draft.id)
        raise
    await check()
    await leftovers.check()
    point = replace(point, digests=digests())
    await repository.commit(point)
    with trio.move_on_after(_CLEAN_UP_S), suppress(SheepError):  # Or else prune does it.
        await repository.delete(leftovers.receipts)
    return point


async def _read_sums(image: Contents, segment: int) -> bytes:
    start = segment * index.SEGMENT_BYTES
    end, sums = min(start + index.SEGMENT_BYTES, image.size), b""
    for at in range(start, end, OBJECT_SIZE):
        sums += sums_of(await image.read(at, min(OBJECT_SIZE, end - at)))
    return sums.ljust(SEGMENT_BLOCKS * SUM_BYTES, b"\0")


def _pack_buffer() -> BytesIO:
    """Return room for the largest pack: a buffer that grows leaves holes in the heap."""
    return BytesIO(bytes(PACK_BYTES + OBJECT_SIZE + (1 << 16)))


class _Writer:
    """Reads, seals and sends pieces, several at a time, and updates the index in their order."""

    def __init__(
        self,
        repository: Repository,
        draft: Point,
        image: Contents,
        base: Base | None,
        moved: Moved,
        leftovers: Leftovers,
    ) -> None:
        self._repository = repository
        self._draft = draft
        self._image = image
        self._base = base
        self._moved = moved
        self._leftovers = leftovers
        self._pages = dict(base.point.pages) if base else {}
        self._pack = BytesIO()  # Joining pieces would hold the pack twice.
        self._sent: list[Sent] = []
        self._pack_bytes = self._pack_blocks = self._packs = self._stored = 0
        self._uploads = trio.Semaphore(_UPLOADS_IN_FLIGHT)
        self._reading = trio.CancelScope()
        self._full: NoSpaceError | None = None

    async def write(self) -> Point:
        with plain_errors():
            async with trio.open_nursery() as nursery:
                with self._reading:
                    await self._send_all(nursery)
        if self._full:
            raise self._full
        stored = self._stored + self._leftovers.taken_bytes
        return replace(self._draft, pages=self._pages, stored=stored)

    async def _send_all(self, nursery: trio.Nursery) -> None:
        async with in_order(self._seal, self._plan(), _PIECES_IN_FLIGHT) as results:
            async for job, sealed, sums in results:
                if isinstance(job, _NewPage):
                    await self._send_page(nursery, job)
                else:
                    self._add(job, sealed, sums)
                if self._pack_bytes >= PACK_BYTES or self._pack_blocks >= _PACK_BLOCKS:
                    await self._send_pack(nursery)
            await self._send_pack(nursery)

    async def _plan(self) -> AsyncGenerator[_NewPiece | _NewPage]:
        """Yield the pieces to store, and after those of each page that page."""
        compactor = index.Compactor()
        current: _NewPage | None = None
        async with aclosing(self._changes()) as changes, aclosing(_by_segment(changes)) as segments:
            async for changed in segments:
                number = changed.number // PAGE_SEGMENTS
                if current is None or current.number != number:
                    if current is not None:
                        yield current
                    current = _NewPage(number, await self._old_page(number))
                    await self._leftovers.turn_to(number)
                segment = current.page.setdefault(changed.number, Segment())
                wanted = compactor.plan(segment, changed.written, changed.zeroed)
                wanted = await self._leftovers.take(changed.number, segment, wanted)
                for runs in index.into_pieces(wanted):
                    yield _NewPiece(changed.number, segment, runs)
        if current is not None:
            yield current

    async def _changes(self) -> AsyncGenerator[Change]:
        if self._base is None:
            async with aclosing(self._image.extents()) as extents:
                async for start, end in extents:
                    yield Change(start, end, True)
            return
        async with aclosing(self._image.changes(self._base.image)) as changes:
            async for change in changes:
                yield change
        # What a smaller disk has lost, page by page: the disk may have been huge and sparse.
        end = -(-self._image.size // BLOCK_SIZE) * BLOCK_SIZE
        for number in sorted(self._base.point.pages):
            start, stop = max(end, number * index.PAGE_BYTES), (number + 1) * index.PAGE_BYTES
            if start < min(stop, self._base.point.size):
                yield Change(start, stop, False)

    async def _old_page(self, number: int) -> Page:
        if self._base is None:
            return {}
        try:
            return await self._repository.page(self._base.point, number)
        except DamagedError as error:
            raise BaseLostError(f"point {self._base.point.id}: {error}") from error

    async def _seal(self, job: _NewPiece | _NewPage) -> tuple[_NewPiece | _NewPage, bytes, bytes]:
        if isinstance(job, _NewPage):
            return job, b"", b""
        parts = dict.fromkeys(job.runs, b"")

        async def read(run: Run) -> None:
            start, end = ((job.number * SEGMENT_BLOCKS + block) * BLOCK_SIZE for block in run)
            length = min(end, self._image.size) - start
            if len(data := await self._image.read(start, length)) != length:
                raise SheepError(f"{len(data)} bytes instead of {length} at {start}")
            parts[run] = data.ljust(end - start, b"\0")
            self._moved(len(data))

        at = job.number * index.SEGMENT_BYTES
        single = {at + run[0] * BLOCK_SIZE: run for run in job.runs if run[1] - run[0] == 1}
        if single and isinstance(self._image, _Shortcuts):
            found = await self._image.try_blocks(single)
            parts |= {single[offset]: data for offset, data in found.items()}
            self._moved(len(found) * BLOCK_SIZE)
        left = [run for run, data in parts.items() if not data]
        await for_each(read, left, min(len(left), _READS_IN_FLIGHT))
        contents = b"".join((index.piece_header(job.runs), *parts.values()))
        parts.clear()
        label = piece_label(self._draft.id, job.number, job.runs[0][0])
        sums = self._sums(job, memoryview(contents)[index.header_bytes(contents) :])
        return job, await trio.to_thread.run_sync(self._repository.key.seal, label, contents), sums

    def _sums(self, job: _NewPiece, data: memoryview) -> bytes:
        known, at = b"", job.number * SEGMENT_BLOCKS
        if isinstance(image := self._image, _Shortcuts):
            known = b"".join(image.known_sums(at + start, end - start) for start, end in job.runs)
        return known if len(known) // SUM_BYTES == len(data) // BLOCK_SIZE else sums_of(data)

    def _add(self, job: _NewPiece, sealed: bytes, sums: bytes) -> None:
        blocks = sum(end - start for start, end in job.runs)
        place = (self._packs, self._pack_bytes, len(sealed))
        piece = Piece(self._draft.id, *place, job.runs[0][0], blocks)
        index.add_piece(job.segment, piece, job.runs)
        if not self._sent:  # Not earlier: many backups store nothing.
            self._pack = _pack_buffer()
        self._pack.write(sealed)
        self._pack_bytes += len(sealed)
        self._sent.append(Sent(job.number, piece, job.runs, sums))
        self._pack_blocks += blocks

    async def _send_page(self, nursery: trio.Nursery, job: _NewPage) -> None:
        self._pages.pop(job.number, None)
        if page := {number: each for number, each in job.page.items() if each.pieces}:
            self._pages[job.number] = self._draft.id
            name = page_name(self._draft.id, job.number)
            await self._send(
                nursery, name, self._repository.key.seal(name, index.encode_page(page))
            )

    async def _send_pack(self, nursery: trio.Nursery) -> None:
        if self._sent:
            self._pack.truncate()
            name, data = pack_name(self._draft.id, self._packs), self._pack.getvalue()
            sent = self._sent if self._pack_blocks >= _RECEIPT_BLOCKS else []
            self._pack, self._pack_bytes, self._packs = BytesIO(), 0, self._packs + 1
            self._sent, self._pack_blocks = [], 0
            await self._send(nursery, name, data, sent)

    async def _send(
        self, nursery: trio.Nursery, name: str, data: bytes, sent: Sequence[Sent] = ()
    ) -> None:
        async def upload() -> None:
            try:
                if sent:  # First, so that every pack that arrives can be taken over.
                    label, contents = receipt(sent)
                    self._leftovers.receipts.append(label)
                    await self._repository.put_sealed(label, contents)
                await self._repository.put(name, data)
            except NoSpaceError as error:
                # The other uploads must end first: a cancelled one may arrive after the clean-up.
                self._full = error
                self._reading.cancel()
            self._uploads.release()

        await self._uploads.acquire()
        self._stored += len(data)
        nursery.start_soon(upload)


async def _by_segment(changes: AsyncIterator[Change]) -> AsyncGenerator[_Changes]:
    current: _Changes | None = None
    async for change in changes:
        block, end = change.start // BLOCK_SIZE, -(-change.end // BLOCK_SIZE)
        while block < end:
            number, start = divmod(block, SEGMENT_BLOCKS)
            if current is None or current.number != number:
                if current is not None:
                    yield current
                current = _Changes(number)
            stop = min(SEGMENT_BLOCKS, start + end - block)
            (current.written if change.is_data else current.zeroed).append((start, stop))
            block += stop - start
    if current is not None:
        yield current
