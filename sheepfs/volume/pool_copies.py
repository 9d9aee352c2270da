"""Copying an object to other nodes, through this mount and in small pieces.

Always holds:
- Each read and each write of a piece takes a turn in the mount's scheduler.
- A copy ends only when none of its writes is in flight, even if it fails or is interrupted. So the
  next copy of that object, or its deletion, meets none of them.
- A piece never overwrites a change that was repeated on the draft while the piece was being read.
- An interruption waits for no read and for no turn.
- A copy that a program waits for is never interrupted, and queues behind no draft here.
Source: docs/internals/moves.md.
"""

from __future__ import annotations

import errno
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import NamedTuple

import trio

from sheepfs.core.errors import ObjectNotFoundError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, index_of
from sheepfs.core.runs import bit_ranges
from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import FLAG_CREATE, Buffer, Op
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.replication.object_writes import ObjectState, ObjectWrite
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.callbacks import Completed, OperationError, completion
from sheepfs.runtime.scheduler import REQUEST_COST, Lane, Party, Scheduler
from sheepfs.runtime.tasks import for_each

PIECE_BLOCKS = 128
LONGEST_HOLE_BLOCKS = 16
"""A piece includes holes of up to this length. That saves requests, and nodes store no zeros."""
PIECES_PER_OBJECT = 4
"""How many pieces of one object are copied at the same time."""
MOST_PIECES = 32
"""The same for all drafts of a VDI."""
PROGRAM_LANES = 4
"""For copies that a program waits for. One piece fills a narrow window, so a single lane would use
only one drive at a time."""
SLOW_PIECE_S = 0.2
"""If a piece takes longer, fewer are copied at the same time."""
IN_PLACE_COST = 128 << 10
"""Of a copy that the nodes make themselves: it carries no data, but shares a thousand blocks."""


class Piece(NamedTuple):
    """A range of an object, in bytes."""

    offset: int
    length: int


class _Lanes(NamedTuple):
    reads: Lane
    writes: Lane


class _Overlay:
    """The bytes of a piece that have changed since its read began. The read may lack them."""

    def __init__(self, piece: Piece) -> None:
        self._piece = piece
        self._data = bytearray()
        self._is_changed = bytearray()
        """1 or 0 for each byte. Both arrays are empty until the first change."""

    def note(self, offset: int, data: Buffer) -> None:
        """Keep the part of a change that lies in the piece; `offset` is within the object."""
        shift, length = offset - self._piece.offset, self._piece.length
        start, end = max(shift, 0), min(shift + len(data), length)
        if start >= end:
            return
        if not self._data:
            self._data, self._is_changed = bytearray(length), bytearray(length)
        self._data[start:end] = data[start - shift : end - shift]
        self._is_changed[start:end] = b"\1" * (end - start)

    def over(self, read: bytes) -> bytes:
        """Return the piece as it is now, given the result of its read."""
        if not self._data:
            return read
        merged = bytearray(read)
        for run in re.finditer(b"\1+", self._is_changed):
            start, end = run.span()
            merged[start:end] = self._data[start:end]
        return bytes(merged)


@dataclass(slots=True)
class _Target:
    """The object that a copy makes."""

    replicator: Replicator
    oid: int
    kind: type[ObjectWrite]
    base: int
    """Its original. A change replaces a frozen one by an object of the side layer."""
    takes_changes: bool = False
    """It exists, and its copy has not failed."""
    overlays: dict[Piece, _Overlay] = field(default_factory=dict)
    writes_ended: list[trio.Event] = field(default_factory=list)

    async def read_base(self, read: Callable[[int], Awaitable[bytes]]) -> bytes:
        """Read from the original, and again if it was replaced and reclaimed meanwhile."""
        while True:
            base = self.base
            try:
                return await read(base)
            except ObjectNotFoundError:
                if self.base == base:
                    raise

    async def write(self, offset: int, data: bytes, flags: int = 0) -> None:
        """Raises OperationError. Cancellation: the write stays in flight; see `settle`."""
        has_ended = trio.Event()
        self.writes_ended.append(has_ended)

        def start(done: Completed) -> None:
            def ended(code: int) -> None:
                has_ended.set()
                done(code)

            state = self.replicator.state(self.oid)
            if flags & FLAG_CREATE:
                state.make_anew()
            self.replicator.change(
                state, Op.WRITE, offset, len(data), data, ended, flags, self.kind
            )

        await completion(start)

    async def settle(self) -> None:
        """Wait until no write is in flight."""
        for has_ended in self.writes_ended:
            await has_ended.wait()


class PoolCopier:
    """Copies objects for one holder. To the scheduler, all its copies are one more disk."""

    def __init__(self, replicator: Replicator, reader: ObjectReader, scheduler: Scheduler) -> None:
        self._replicator = replicator
        self._reader = reader
        party = Party(traffic=Traffic())  # It reports no delays, so it slows no VM's stream.
        self._draft_lanes = _Lanes(Lane(scheduler, party), Lane(scheduler, party))
        self._program_lanes = [
            _Lanes(Lane(scheduler, party), Lane(scheduler, party)) for _ in range(PROGRAM_LANES)
        ]
        self._program_copies = count()
        self._drafts: dict[int, trio.CancelScope] = {}
        """The unfinished drafts by index, the oldest first."""
        self._draft_pieces = trio.CapacityLimiter(1)
        self._targets: dict[int, _Target] = {}
        """Of the running copies, by index."""

    def expect_draft(self, index: int) -> None:
        """Say that the copy of an index that is about to begin may be interrupted."""
        self._drafts[index] = trio.CancelScope()

    def follow(self, base: int, offset: int, data: Buffer) -> bool:
        """Note that the original of an unfinished draft is now `base`, and has these new bytes.

        Returns:
            Whether the caller must change the draft too. If not, the copy has read nothing yet, or
            has failed.
        """
        target = self._targets.get(index_of(base))
        if target is None:
            return False
        target.base = base
        for overlay in target.overlays.values():
            overlay.note(offset, data)
        return target.takes_changes

    def interrupt(self, index: int) -> None:
        """Give up the unfinished draft of an index, if there is one."""
        if scope := self._drafts.get(index):
            scope.cancel()

    def interrupt_all(self, *, keeps_oldest: bool = False) -> None:
        """Give up the unfinished drafts."""
        indexes = list(self._drafts)
        for index in indexes[1:] if keeps_oldest else indexes:
            self.interrupt(index)

    @asynccontextmanager
    async def turn_in_place(self) -> AsyncIterator[None]:
        """Take a turn for a draft that the nodes copy themselves."""
        async with _turn(self._draft_lanes.writes, IN_PLACE_COST):
            yield

    async def copy(self, base: int, state: ObjectState, kind: type[ObjectWrite]) -> None:
        """Make an object anew, with the data of `base`.

        Durability: with the next flush. Ordering: changes meanwhile must go through `follow`.

        Raises:
            SheepError: members may have a part of the object. ECANCELED: it was interrupted.
        """
        index, target = index_of(base), _Target(self._replicator, state.oid, kind, base)
        self._targets[index] = target
        try:
            with self._drafts.get(index, trio.CancelScope()):
                await self._copy_pieces(target, is_draft=index in self._drafts)
                return
            raise OperationError(errno.ECANCELED)
        except SheepError:
            target.takes_changes = False
            await target.settle()
            raise
        finally:
            self._drafts.pop(index, None)
            del self._targets[index]

    async def _copy_pieces(self, target: _Target, *, is_draft: bool) -> None:
        await target.write(0, b"", FLAG_CREATE)
        target.takes_changes = True
        extents = int.from_bytes(await target.read_base(self._reader.extents), "little")
        if is_draft:
            copy_piece = partial(self._copy_draft_piece, target)
        else:
            lanes = self._program_lanes[next(self._program_copies) % PROGRAM_LANES]
            copy_piece = partial(self._copy_piece, lanes, target)
        await for_each(copy_piece, pieces_of(extents), PIECES_PER_OBJECT)

    async def _copy_draft_piece(self, target: _Target, piece: Piece) -> None:
        """Copy a piece, and adapt the number in flight to the speed of the drives.

        The scheduler narrows its windows only beside an active disk. A VM that starts, or a detach,
        would first wait for all that a wide window has queued at a slow drive.
        """
        limiter = self._draft_pieces
        async with limiter:
            began = trio.current_time()
            await self._copy_piece(self._draft_lanes, target, piece)
            if trio.current_time() - began > SLOW_PIECE_S:
                limiter.total_tokens = max(1, limiter.total_tokens - 1)
            else:
                limiter.total_tokens = min(MOST_PIECES, limiter.total_tokens + 1)

    async def _copy_piece(self, lanes: _Lanes, target: _Target, piece: Piece) -> None:
        cost = REQUEST_COST + piece.length
        async with _turn(lanes.reads, cost):
            target.overlays[piece] = _Overlay(piece)
            data = await target.read_base(lambda base: self._reader.fetch(base, *piece))
        async with _turn(lanes.writes, cost):
            # This is sent without a pause, so later changes reach the draft after it.
            await target.write(piece.offset, target.overlays.pop(piece).over(data))


@asynccontextmanager
async def _turn(lane: Lane, cost: int) -> AsyncIterator[None]:
    turn = await lane.turn(cost)
    try:
        yield
    finally:
        turn.end()


def pieces_of(extents: int) -> Iterator[Piece]:
    """Yield pieces that cover an object's data, given a bit for each block that has some."""
    for start in range(0, BLOCKS_PER_OBJECT, PIECE_BLOCKS):
        blocks = (extents >> start) % (1 << PIECE_BLOCKS)
        for first, end in _join_runs(blocks):
            yield Piece((start + first) * BLOCK_SIZE, (end - first) * BLOCK_SIZE)


def _join_runs(blocks: int) -> list[tuple[int, int]]:
    """Return the ranges of set bits, joined across short holes."""
    joined: list[tuple[int, int]] = []
    for first, end in bit_ranges(blocks):
        if joined and first - joined[-1][1] <= LONGEST_HOLE_BLOCKS:
            joined[-1] = joined[-1][0], end
        else:
            joined.append((first, end))
    return joined
