"""Punching holes in an attached VDI.

Always holds:
- Part of an object is punched on its members. A whole object becomes a hole in the map, and is
  deleted only once that map is durable (I3).
- A whole object costs no round trip of its own, unless a change of it is in flight. The kernel
  holds the file's lock during a discard, so the guest's writes wait for it.
- A few whole blocks of an object in the open layer are overwritten with zeros through the write
  cache instead. Members store no block of zeros, so that frees the same space and needs no room.
- Frozen objects never change: a part is punched in a copy.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial

from sheepfs.core.errors import CorruptError, LostWritesError, ObjectNotFoundError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    MAP_ENTRIES_PER_BLOCK,
    MAX_OBJECTS,
    OBJECT_SIZE,
    data_object,
    object_count,
)
from sheepfs.core.wire import Op
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.replication.object_writes import Housekeeping, ObjectWrite
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.callbacks import Completed, completion
from sheepfs.runtime.tasks import for_each
from sheepfs.runtime.turns import Turn
from sheepfs.volume.copyonwrite import CopyOnWrite
from sheepfs.volume.first_writes import FirstWrites
from sheepfs.volume.flusher import Flusher
from sheepfs.volume.recording import LiveRecord
from sheepfs.volume.unmoved import Unmoved
from sheepfs.volume.vdimap import VdiMap
from sheepfs.volume.write_back import WriteBack
from sheepfs.volume.write_gate import OPEN, WriteGate

PunchPiece = Callable[[int, int, int], Awaitable[None]]
"""`await punch_piece(index, offset within the object, length)`."""
_Passing = Callable[[], AbstractAsyncContextManager[None]]
"""Returns the context in which the VDI may be changed."""
BUSY_AT_ONCE = 64
"""How many objects with changes in flight a discard waits for at the same time."""
LARGEST_CACHED = 32 << 10
"""Bytes. For more, sending the zeros would cost as much as the round trip of a punch."""


@dataclass(eq=False)
class Discards:
    """The discards of one attach. `open_layer` returns the layer that takes writes now."""

    name: str
    replicator: Replicator
    objects: ObjectReader
    map: VdiMap
    live: LiveRecord
    gate: WriteGate
    copies: CopyOnWrite
    unmoved: Unmoved
    first_writes: FirstWrites
    flusher: Flusher
    write_back: WriteBack
    open_layer: Callable[[], int]
    is_restored: bool = False
    """The size is from restored metadata, and has not been compared with the map yet."""
    _is_end_unflushed: bool = False
    """The stored map may still name what `clear_end` has removed."""

    async def punch(self, offset: int, length: int) -> None:
        """Give back the space of a range; it reads as zeros.

        Raises:
            LetGoError: the VDI was released; punch again.
            SheepError: parts of the range may be zeros.
        """
        if self._is_like_a_write(offset, length):
            await completion(partial(self._write_zeros, offset, length))
        else:
            await self._punch(offset, length, self._punch_piece, self.gate.passing)

    def punch_if_empty(self, offset: int, length: int) -> bool:
        """Do `punch` at once if the range is known to be a hole; return whether it is done."""
        end = object_count(offset + length)
        if self.gate.state is not OPEN or self.map.skip_holes(offset // OBJECT_SIZE, end) < end:
            return False
        self.live.modified = time.time()
        return True

    def _is_like_a_write(self, offset: int, length: int) -> bool:
        """With `detect-zeroes`, QEMU turns each of a guest's writes of zeros into a punch."""
        index, within = divmod(offset, OBJECT_SIZE)
        is_small = 0 < length <= min(LARGEST_CACHED, OBJECT_SIZE - within)
        if not is_small or (offset | length) % BLOCK_SIZE or offset + length >= self.live.size:
            return False
        layer = self.open_layer()
        if self.gate.state is not OPEN or self.map.get(index) != layer:
            return False
        state = self.replicator.objects.get(data_object(layer, index))
        cached = state.early.values() if state else ()
        # A cached write may have to wait for room, and only a punch ends that wait (I14).
        is_covering = any(start < within + length and within < end for start, end, _ in cached)
        return not is_covering and index not in self.map.creating

    def _write_zeros(self, offset: int, length: int, done: Completed) -> None:
        self.live.modified = time.time()
        if not self.write_back.write_many(
            self.open_layer(), self.live.size, (offset,), (bytes(length),),
            lambda first, end, code: done(code),
        ):  # fmt: skip
            self._punch_part(*divmod(offset, OBJECT_SIZE), length, done)

    async def punch_held(self, offset: int, length: int) -> None:
        """Do as `punch` does, for a caller that holds the gate closed."""
        await self._punch(offset, length, self._punch_now, nullcontext)

    async def _punch(
        self, offset: int, length: int, punch_piece: PunchPiece, passing: _Passing
    ) -> None:
        length = min(length, self.live.size - offset)
        if length <= 0:
            return
        self.live.modified = time.time()
        end = offset + length
        if end == self.live.size:
            end = object_count(end) * OBJECT_SIZE
        first, last = object_count(offset), end // OBJECT_SIZE

        async def punch_edge(start: int, stop: int) -> None:
            index, within = divmod(start, OBJECT_SIZE)
            if start < stop and self.map.skip_holes(index, index + 1) == index:
                await punch_piece(index, within, stop - start)

        await punch_edge(offset, min(first * OBJECT_SIZE, end))
        if busy := await self._discard_idle(first, last, passing):
            limit = min(len(busy), BUSY_AT_ONCE)
            await for_each(lambda index: punch_piece(index, 0, OBJECT_SIZE), busy, limit)
        await punch_edge(max(first, last) * OBJECT_SIZE, end)
        self.live.modified = time.time()  # Other hosts may have read the range meanwhile.

    async def _discard_idle(self, index: int, end: int, passing: _Passing) -> list[int]:
        """Make holes of the objects [`index`, `end`), a map page at a time.

        Returns:
            The indexes that were left out because a change of them is in flight.
        """
        busy: list[int] = []
        is_ours, turn = False, Turn()
        while (index := self.map.skip_holes(index, end)) < end:
            if self.map.get(index) is None:
                await self.map.load_ahead(index, end)
                continue
            is_ours = is_ours or await self._confirm_hold(index)
            page_end = (index // MAP_ENTRIES_PER_BLOCK + 1) * MAP_ENTRIES_PER_BLOCK
            stop = min(page_end, end) if is_ours else index + 1
            async with passing():
                if self.map.get(index) is None:
                    continue  # A rollback has replaced the map meanwhile.
                idle: dict[int, int] = {}
                for each in range(index, stop):
                    if not (layer := self.map.get(each)):
                        continue
                    if self._is_busy(each, layer):
                        busy.append(each)
                    else:
                        idle[each] = layer
                self._make_holes(idle)
            index = stop
            await turn.give_way()
        return busy

    def _is_busy(self, index: int, layer: int) -> bool:
        if index in self.map.creating or self.copies.is_busy(index):
            return True
        state = self.replicator.objects.get(data_object(layer, index))
        return state is not None and (bool(state.early) or self.replicator.in_use(state))

    def _make_holes(self, owners: dict[int, int]) -> None:
        """Take objects (index -> layer) out of the map, and have their space freed later."""
        if not owners:
            return
        self.map.replace_all(dict.fromkeys(owners, 0))
        self.live.space.remove(*owners)
        opened = self.open_layer(), self.unmoved.side.layer
        own = [data_object(layer, index) for index, layer in owners.items() if layer in opened]
        self.copies.copied += len(owners) - len(own)  # Reclaim frees the frozen ones.
        self.flusher.discarded.update(dict.fromkeys(own, self.replicator.last_version))
        if own and not self.replicator.sender.has_room(self.replicator.router.map.place(own[0])):
            self.flusher.free_space()

    async def _confirm_hold(self, index: int) -> bool:
        """Have one member confirm that no other mount has taken the VDI over.

        Discarding a whole object only changes the map in memory, which no member checks. One reply
        after the request is enough: a later holder need not see unflushed discards.

        Returns:
            False: no member can have the object.

        Raises:
            FencedError: another mount took the VDI over.
        """
        if self.map.get(index) is None:
            await self.map.load(index)
        layer = self.map.get(index)
        if not layer or index in self.map.creating:
            return False
        with suppress(ObjectNotFoundError, CorruptError):
            await self.objects.confirm(data_object(layer, index))
        return True

    async def _punch_piece(self, index: int, within: int, size: int) -> None:
        while True:
            async with self.gate.passing():
                if self.map.get(index) is None:
                    await self.map.load(index)
                pool = self.unmoved.awaited_pool(index) if size < OBJECT_SIZE else 0
                if not pool:
                    await self._punch_now(index, within, size)
                    return
            await self.unmoved.side.wait(pool)

    async def _punch_now(self, index: int, within: int, size: int) -> None:
        """Punch a part of an object, or all of it, once the gate lets that pass."""
        unflushed = self.replicator.unflushed
        losses = unflushed.losses
        if self.map.get(index) is None:
            await self.map.load(index)
        if size == OBJECT_SIZE:
            await self._wait_made(index)
        if size == OBJECT_SIZE and index not in self.map.creating:
            await self._discard(index)
        else:
            await completion(partial(self._punch_part, index, within, size))
        if unflushed.losses != losses:
            raise LostWritesError(f"{self.name}: unflushed writes were lost meanwhile")

    async def _wait_made(self, index: int) -> None:
        """Before a whole object is discarded: let no copy or cached write put it back later."""

        def wait(done: Completed) -> None:
            self.first_writes.punch(index, 0, OBJECT_SIZE, partial(done, 0), done)

        await self.copies.wait(index)
        while index in self.first_writes.pending:
            await completion(wait)
            await self.copies.wait(index)

    def _punch_part(
        self,
        index: int,
        within: int,
        size: int,
        done: Completed,
        kind: type[ObjectWrite] = ObjectWrite,
    ) -> None:
        layer = self.map.get(index)
        again = partial(self._punch_part, index, within, size, done, kind)
        if index in self.first_writes.pending:
            self.first_writes.punch(index, within, size, again, done)
        elif not layer:
            done(0)
        elif layer == self.open_layer():
            state = self.replicator.state(data_object(layer, index))
            self.replicator.change(state, Op.PUNCH, within, size, b"", done, kind=kind)
        else:
            self.unmoved.change(index, (Op.PUNCH, within, size, b""), done, again, kind)

    async def _discard(self, index: int) -> None:
        """Make a whole object a hole; its data goes once the map is durable, if it is ours."""
        layer = self.map.get(index)
        if not layer:
            return
        state = self.replicator.objects.get(data_object(layer, index))
        if layer == self.open_layer() and state is not None:
            if state.opening:
                # Queued writes get their versions then, and the deletion has to cover those.
                with suppress(ObjectNotFoundError):  # A lost object can be given up.
                    await self.replicator.open(state)
            while state.early:
                # Else the next process of this mount would write it again, if this one died.
                # A punch ends after the cached writes, even those that wait for room.
                punch = partial(self.replicator.change, state, Op.PUNCH, 0, OBJECT_SIZE, b"")
                await completion(punch)
            if self.map.get(index) != layer or index in self.map.creating:
                return  # Somebody else punched it meanwhile.
        self._make_holes({index: layer})

    async def clear_end(self) -> None:
        """Make holes of what a former holder wrote beyond the end. Raises SheepError."""
        await self._find_holes()
        if self.is_restored or self.replicator.router.map.restore:
            await self.grow_over_data()
        size = self.live.size
        last, within = divmod(size, OBJECT_SIZE)
        while within and await self._holds_data(last, within):
            await self._cut_off(last, within)
        index = self.map.skip_holes(object_count(size), MAX_OBJECTS)
        while index < MAX_OBJECTS:
            await self._punch_piece(index, 0, OBJECT_SIZE)
            index = self.map.skip_holes(index + 1, MAX_OBJECTS)
        if self.map.is_dirty:
            # A running flush lacks these holes, but would save a size that grows meanwhile.
            async with self.flusher.paused():
                pass
        self._is_end_unflushed = self.map.is_dirty or self.flusher.is_asked

    async def flush_cleared_end(self) -> None:
        """Call before saving a larger size: after a crash, the old bytes would be back (I2)."""
        if self._is_end_unflushed:
            await completion(self.flusher.flush)
            self._is_end_unflushed = False

    async def _cut_off(self, index: int, within: int) -> None:
        """Punch an object from `within` on, durably: the VDI may grow over that range next."""
        unflushed, losses = self.replicator.unflushed, None
        punch = partial(self._punch_part, index, within, OBJECT_SIZE - within, kind=Housekeeping)
        while losses != unflushed.housekeeping_losses:
            losses = unflushed.housekeeping_losses
            with self.copies.drafting():
                async with self.gate.passing():
                    await completion(punch)
                drafts = list(self.copies.drafts.values())
                await self.flusher.flush_data()
                self.copies.adopt(drafts, self.open_layer())

    async def _find_holes(self) -> None:
        for map_index in self.map.stored_objects:
            await self.map.load_empty(map_index)

    async def grow_over_data(self) -> None:
        """Keep what is beyond the end: the size in restored metadata may be outdated (I4)."""
        await self._find_holes()
        last, within = divmod(self.live.size, OBJECT_SIZE)
        end = last + bool(within and await self._holds_data(last, within))
        index = self.map.skip_holes(object_count(self.live.size), MAX_OBJECTS)
        while index < MAX_OBJECTS:
            if self.map.get(index) is None:
                await self.map.load(index)
            end = index + 1 if self.map.get(index) else end
            index = self.map.skip_holes(index + 1, MAX_OBJECTS)
        if end * OBJECT_SIZE > self.live.size:
            self.live.resize(end * OBJECT_SIZE)
        self.is_restored = False

    async def _holds_data(self, index: int, within: int) -> bool:
        """Whether anything but zeros is in an object from `within` on."""
        if self.map.get(index) is None:
            await self.map.load(index)
        layer = self.map.get(index)
        if not layer:
            return False
        oid = data_object(layer, index)
        try:
            data = await self.objects.fetch(oid, within, OBJECT_SIZE - within)
        except ObjectNotFoundError:
            return False  # It is lost, and what is before `within` with it.
        return data.count(0) != len(data)
