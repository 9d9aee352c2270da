"""Writes that make an object: the first to a hole, and cached first ones to a frozen object.

Always holds:
- The stored map and the journal name the object only once every member has it (I3). Until then
  the index reads as before, with the cached write laid over it.
- An index has at most one such cached write, and its other changes wait for it. So it can be sent
  again at any time, though that voids the object.
- The map's entry is journaled before the write leaves the cache: the next process finds either.
- One that waits for room holds up no read, and no discard that covers it (I14).
- None outlives its attach: its record would be replayed over the writes of a later one.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import trio

from sheepfs.callbacks import Completed
from sheepfs.core.backend import ReadDone
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import OBJECT_SIZE, data_object, index_of
from sheepfs.core.wire import FLAG_CREATE, FLAG_EARLY, Buffer, Op
from sheepfs.replication.object_writes import ObjectState
from sheepfs.replication.replicator import Replicator
from sheepfs.volume.copyonwrite import COPY_TRIES, CopyOnWrite, can_copy_in_place
from sheepfs.volume.flusher import Flusher
from sheepfs.volume.recording import LiveRecord
from sheepfs.volume.vdimap import VdiMap
from sheepfs.volume.write_gate import WriteGate

log = logging.getLogger(__name__)

_WRITE = int(Op.WRITE)


@dataclass(eq=False, slots=True)
class FirstWrite:
    """A cached write whose object not every member has yet.

    Attributes:
        source: the frozen layer that owns the index; 0 for a hole.
        offset: in the VDI.
        waiting: called with 0 when they should look again, or with the errno to fail with.
    """

    state: ObjectState
    source: int
    offset: int
    data: Buffer
    done: Completed
    waiting: list[Completed] = field(default_factory=list)
    tries: int = 0


@dataclass(eq=False)
class FirstWrites:
    """Those of one attach. `pending` has the cached ones by index; every read must heed it."""

    replicator: Replicator
    map: VdiMap
    live: LiveRecord
    gate: WriteGate
    copies: CopyOnWrite
    flusher: Flusher
    nursery: trio.Nursery
    pending: dict[int, FirstWrite] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.replicator.postponed.on_refused = self._refused

    def create(
        self, state: ObjectState, offset: int, data: Buffer, done: Completed, flags: int = 0
    ) -> None:
        """Write to a hole: the object is new, whatever a replica may have of that name."""
        replicator, (index, within) = self.replicator, divmod(offset, OBJECT_SIZE)
        state.make_anew()
        self.flusher.discarded.pop(state.oid, None)
        self.live.allocated += OBJECT_SIZE
        self.map.begin_create(index, state.layer, replicator.last_version)

        def created(code: int) -> None:
            self.map.end_create(index, not code)
            if code:
                self.live.allocated -= OBJECT_SIZE
                self.flusher.discarded[state.oid] = state.version
            done(code)

        replicator.change(state, _WRITE, within, len(data), data, created, flags | FLAG_CREATE)

    # -- cached ones ------------------------------------------------------------------------

    def admit(self, index: int, source: int, target: int) -> ObjectState | None:
        """Return the object to make in layer `target`, if nothing is known to stand in the way."""
        replicator = self.replicator
        if index in self.pending or index in self.copies.waiting:
            return None
        if source and not (
            can_copy_in_place(source, target)
            and replicator.table.recall(data_object(source, index))
        ):
            return None
        state = replicator.table.track(data_object(target, index))
        is_free = not replicator.in_use(state)
        return state if is_free and replicator.sender.can_make(state.group) else None

    def begin(self, write: FirstWrite) -> None:
        """Send a write that is in the cache."""
        index = write.offset // OBJECT_SIZE
        self.pending[index] = write
        if not write.source:
            ended = partial(self._end, write)
            self.create(write.state, write.offset, write.data, ended, FLAG_EARLY)
        elif base := self.replicator.table.recall(data_object(write.source, index)):
            self._copy(write, base)
        else:
            self.gate.enter()
            self.nursery.start_soon(self._open_and_copy, write)

    def _copy(self, write: FirstWrite, base: ObjectState) -> None:
        write.tries += 1
        self.replicator.make_copy(
            write.state, base, _WRITE, write.offset % OBJECT_SIZE, len(write.data), write.data,
            partial(self._copied, write), FLAG_EARLY,
        )  # fmt: skip

    async def _open_and_copy(self, write: FirstWrite) -> None:
        replicator, index = self.replicator, write.offset // OBJECT_SIZE
        base = replicator.state(data_object(write.source, index))
        code = 0
        try:
            await replicator.open(base)
        except SheepError as error:
            log.error("VDI %d: object %d: %s", replicator.vdi, index, error)
            code = errno.EIO
        if self.pending.get(index) is write:
            # It was idle meanwhile, and may have been evicted.
            write.state = replicator.state(write.state.oid)
            # After a loss, the repair of the map would drop the copy.
            if code or base.group in replicator.unflushed.lost:
                self._copied(write, errno.EIO)
            else:
                self._copy(write, base)
        self.gate.leave()

    def _copied(self, write: FirstWrite, code: int) -> None:
        index = write.offset // OBJECT_SIZE
        if code == errno.ESTALE and write.tries < COPY_TRIES:
            self.replicator.state(data_object(write.source, index)).distrust()
            self.begin(write)
            return
        if code:
            self.flusher.discarded[write.state.oid] = write.state.version
        else:
            self.map.replace(index, write.state.layer)
            self.copies.copied += 1
        self._end(write, errno.EIO if code == errno.ESTALE else code)

    def _end(self, write: FirstWrite, code: int) -> None:
        del self.pending[write.offset // OBJECT_SIZE]
        write.done(0 if code == errno.ECANCELED else code)  # A discard has replaced it.
        for wake in write.waiting:
            wake(errno.EIO if self.replicator.fenced else 0)

    def end(self) -> None:
        """The replicator is closed: fail those that it did not have, whose parent is not open."""
        for write in list(self.pending.values()):
            self._end(write, errno.EIO)

    def _refused(self, state: ObjectState, code: int) -> None:
        write = self.pending.get(index_of(state.oid))
        if write is not None and write.state is state:
            waiting, write.waiting = write.waiting, []
            for wake in waiting:
                wake(code)

    # -- other changes of their indexes -----------------------------------------------------

    def wait_for(self, index: int, again: Callable[[], None], fail: Completed) -> None:
        """Have a change of a pending index begin anew later, or fail if a node stays full."""
        self.pending[index].waiting.append(lambda code: fail(code) if code else again())
        self.replicator.sender.send_gathered()

    def punch(
        self, index: int, within: int, size: int, again: Callable[[], None], done: Completed
    ) -> None:
        """Like `wait_for`. But if the write waits for room, punch without an object if possible."""
        write = self.pending[index]

        def give_up(code: int) -> None:
            done(0 if self._punch_refused(write, within, size) else code)

        if self._punch_refused(write, within, size):
            done(0)
        else:
            self.wait_for(index, again, give_up)

    def _punch_refused(self, write: FirstWrite, within: int, size: int) -> bool:
        index, start = divmod(write.offset, OBJECT_SIZE)
        if self.pending.get(index) is not write or not write.state.postponed:
            return False
        end = start + len(write.data)
        if write.source:
            if size < OBJECT_SIZE:
                return False
            # First: a kill in between must not bring back what the write has replaced.
            self.map.discard(index)
            self.copies.copied += 1
            self.live.allocated -= OBJECT_SIZE
        elif not within <= start < end <= within + size:
            return end <= within or within + size <= start
        self.replicator.cancel_postponed(write.state)
        return True

    # -- reads ------------------------------------------------------------------------------

    def overlaid(
        self, offset: int, length: int, done: ReadDone, again: Callable[[], None]
    ) -> ReadDone:
        """Return the callback for a read through the map that begins now; `again` repeats it."""
        end = offset + length
        writes = [
            write
            for index in range(offset // OBJECT_SIZE, (end - 1) // OBJECT_SIZE + 1)
            if (write := self.pending.get(index)) and offset - len(write.data) < write.offset < end
        ]

        def failed(code: int) -> None:
            """The writes may replace the very blocks that are damaged in the frozen object."""
            left = [each for each in writes if self.pending.get(each.offset // OBJECT_SIZE) is each]
            if not left:
                again()
            elif left[0].state.postponed:
                done(code, ())
            else:
                self.wait_for(left[0].offset // OBJECT_SIZE, again, lambda _: done(code, ()))

        def lay_over(code: int, buffers: Sequence[Buffer]) -> None:
            if code:
                failed(code)
                return
            data = bytearray().join(buffers)
            for write in writes:
                piece = write.data[max(offset - write.offset, 0) : end - write.offset]
                start = max(write.offset - offset, 0)
                data[start : start + len(piece)] = piece
            done(0, (data,))

        return lay_over if writes else done

    async def seek(
        self, in_map: Callable[[int], Awaitable[int | None]], offset: int, *, data: bool
    ) -> int | None:
        """Return the next data or hole, given a search that knows only the map. Raises as that."""
        ranges = sorted((w.offset, w.offset + len(w.data)) for w in self.pending.values())
        found = await in_map(offset)
        for start, end in ranges:
            if data and offset < end <= self.live.size and (found is None or start < found):
                return max(start, offset)
            if not data and found is not None and start <= found < end:
                found = await in_map(end)
        return found
