"""The first write to a hole, which makes its object.

Always holds:
- The stored map and the journal name the object only once every member has it (I3). Until then
  the index reads as zeros, with the cached write laid over it.
- An index has at most one such cached write, and its other changes wait for it. So it can be sent
  again at any time, though that voids the object.
- The map's entry is journaled before the write leaves the cache: the next process finds either.
- One that waits for room holds up no read, and no discard that covers it (I14).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from sheepfs.core.backend import ReadDone
from sheepfs.core.geometry import OBJECT_SIZE, index_of
from sheepfs.core.wire import FLAG_CREATE, Buffer, Op
from sheepfs.replication.object_writes import ObjectState, ObjectWrite
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.callbacks import Completed
from sheepfs.volume.copyonwrite import CopyOnWrite
from sheepfs.volume.flusher import Flusher
from sheepfs.volume.recording import LiveRecord
from sheepfs.volume.vdimap import VdiMap

_WRITE = int(Op.WRITE)


@dataclass(eq=False, slots=True)
class FirstWrite:
    """A cached write whose object not every member has yet.

    Attributes:
        offset: in the VDI.
        waiting: called with 0 when they should look again, or with the errno to fail with.
    """

    state: ObjectState
    offset: int
    data: Buffer
    waiting: list[Completed]


@dataclass(eq=False)
class FirstWrites:
    """Those of one attach. `pending` has the cached ones by index; every read must heed it."""

    replicator: Replicator
    map: VdiMap
    live: LiveRecord
    copies: CopyOnWrite
    flusher: Flusher
    pending: dict[int, FirstWrite] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.replicator.postponed.on_refused = self._refused

    def create(self, state: ObjectState, offset: int, data: Buffer, done: Completed) -> None:
        """Write to a hole without the cache."""
        index, within = divmod(offset, OBJECT_SIZE)
        self._begin(index, state)

        def created(code: int) -> None:
            self._end({index: state}, code)
            done(code)

        self.replicator.change(state, _WRITE, within, len(data), data, created, FLAG_CREATE)

    def _begin(self, index: int, state: ObjectState) -> None:
        """The object is new, whatever a replica may have of that name."""
        state.make_anew()
        self.flusher.spare(state.oid)
        self.copies.drafts.pop(state.oid, None)
        self.live.space.add(index)
        self.map.begin_create(index, state.layer, self.replicator.last_version)

    def _end(self, states: dict[int, ObjectState], code: int) -> None:
        self.map.end_create(*states, created=not code)
        if code:
            self.live.space.remove(*states)
            self.flusher.discarded |= {state.oid: state.version for state in states.values()}

    # -- cached ones ------------------------------------------------------------------------

    def admit(self, index: int, oid: int) -> ObjectState | None:
        """Return the object to make for a hole, if nothing is known to stand in the way."""
        replicator = self.replicator
        if index in self.pending or index in self.copies.waiting:
            return None
        state = replicator.table.track(oid)
        is_free = not replicator.in_use(state)
        return state if is_free and replicator.sender.can_make(state.group) else None

    def begin(self, write: ObjectWrite, offset: int) -> None:
        """Have a cached write at `offset` in the VDI make its object. It is submitted next."""
        write.flags |= FLAG_CREATE
        self.pending[offset // OBJECT_SIZE] = FirstWrite(write.state, offset, write.payload, [])
        self._begin(offset // OBJECT_SIZE, write.state)

    def end(self, writes: list[ObjectWrite], code: int) -> list[Completed]:
        """Tell the map of the first writes among cached ones that have ended; return who waited."""
        states = {index_of(w.state.oid): w.state for w in writes if w.flags & FLAG_CREATE}
        if not states:
            return []
        self._end(states, code)
        return [wake for index in states for wake in self.pending.pop(index).waiting]

    def _refused(self, state: ObjectState, code: int) -> None:
        write = self.pending.get(index_of(state.oid))
        if write is not None and write.state is state:
            waiting, write.waiting = write.waiting, []
            for wake in waiting:
                wake(code)
        self.flusher.free_space()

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
        if not within <= start < end <= within + size:
            return end <= within or within + size <= start
        self.replicator.cancel_postponed(write.state)
        return True

    # -- reads ------------------------------------------------------------------------------

    def overlaid(self, offset: int, length: int, done: ReadDone) -> ReadDone:
        """Return the callback for a read through the map that begins now."""
        end = offset + length
        writes = [
            write
            for index in range(offset // OBJECT_SIZE, (end - 1) // OBJECT_SIZE + 1)
            if (write := self.pending.get(index)) and offset - len(write.data) < write.offset < end
        ]

        def lay_over(code: int, buffers: Sequence[Buffer]) -> None:
            if code:
                done(code, ())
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
