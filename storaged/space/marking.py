"""The mark phase of reclaim: what is still in use of the layers of a few disks.

Always holds:
- A layer gets an order only if it was frozen before the first map was read, and all maps of its
  users and all unread maps were read since (docs/internals/snapshots.md).
- References to a frozen layer only get fewer. So once some maps name all that its last order kept,
  nothing has changed, and the other maps are not read: a template's clones cost nothing.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from itertools import chain, islice
from math import inf
from typing import NamedTuple

import trio
from xxhash import xxh3_128_digest

from sheepfs.core.errors import RecoveringError, RetryableError
from sheepfs.core.geometry import data_object, map_object
from sheepfs.core.runs import set_bits
from sheepfs.metadata.root_index import Entry, Kind
from sheepfs.metadata.roots import BUILDING_PATIENCE_S, BUILDING_POLL_S, RootReader, root_map
from sheepfs.runtime.tasks import for_each
from sheepfs.runtime.turns import Turn
from storaged.space.families import FamilyReading
from storaged.space.ledger import FEW_DISKS, FamilyLedger, Ledger, Ordered
from storaged.space.live import Indexes, Live, Order

MAPS_AT_ONCE = 4
UNREAD_AT_ONCE = 2000
"""Other families get their turn after so many maps."""
FEW_OBJECTS = 64


class Verdict(NamedTuple):
    """An order, the disk that its layer was made for, and the notes before and after it."""

    order: Order
    disk: int
    before: Ordered | None
    after: Ordered


class Marking:
    """One look at the next pending disks of a family."""

    def __init__(
        self, roots: RootReader, reading: FamilyReading, ledger: Ledger, notes: FamilyLedger
    ) -> None:
        self._roots = roots
        self._reading = reading
        self._ledger = ledger
        self._notes = notes
        self._index = notes.index
        self._scope = notes.take()
        self._owners = self._candidates()
        """Layer -> the disk that it was made for."""
        self._kept = {each: notes.maps[each][-1] for each in self._owners if each in notes.maps}
        self._live = Live(self._owners)
        self._maps_read: set[int] = set()
        self._disks_read: set[int] = set()
        self._turn = Turn()

    async def run(self) -> list[Verdict]:
        """Return the orders that are due. Disks that are not finished become pending again.

        Raises:
            SheepError: a map cannot be read, or takes too long to build.
        """
        notes, unfinished = self._notes, self._scope
        try:
            is_behind = len(notes.unread) > UNREAD_AT_ONCE
            await self._read(list(islice(notes.unread, UNREAD_AT_ONCE)))
            if is_behind:
                return []
            await self._read(sorted(each for each in notes.lapsed if each in notes.maps))
            for disk in self._scope:
                await self._read_disk(disk)
            marked = [layer for layer in self._owners if await self._mark(layer)]
            if marked:
                await self._settle()
            verdicts = [await self._verdict(layer) for layer in marked]
            unfinished = {}
            return [each for each in verdicts if each.before != each.after]
        finally:
            for disk, up_to in unfinished.items():
                notes.want(disk, up_to)
            for disk in self._scope:
                notes.drop_if_gone(disk)

    def _candidates(self) -> dict[int, int]:
        notes, layers = self._notes, set[int]()
        for disk in self._scope:
            layers.update(notes.used.get(disk, ()))
            layers.update(e.layer for e in self._index.of_disk(notes.family, disk, Kind.LAYER))
        return {
            entry.layer: entry.disk
            for entry in map(self._index.layer, sorted(layers))
            if entry and entry.family == notes.family and notes.is_frozen(entry.layer)
        }

    async def _mark(self, layer: int) -> bool:
        """Read the maps of a layer's users; return False if it needs no order now."""
        notes, owner = self._notes, self._owners[layer]
        last, is_own = notes.ordered.get(layer), owner in self._scope
        await self._turn.give_way()
        await self._read_disk(owner)
        is_used = layer in self._live.indexes or layer in self._kept
        if last is None and is_used and layer > self._scope.get(owner, inf):
            # It is younger than the deleted snapshot, and a first order goes to all nodes.
            self._ledger.look_later(notes.family, owner)
            return False
        # An order that some node has missed is repeated at its own disk's look.
        unchanged = last.digest if last and (last.is_done or not is_own) else None
        if _digest(self._order(layer)) == unchanged:
            return False
        others = notes.users.get(layer, set()) - self._disks_read
        for disk in others:
            is_costly = len(others) > FEW_DISKS and len(self._disks_read) > 3 * FEW_DISKS
            if is_costly and not is_own:
                self._ledger.look_later(notes.family, owner)
                return False
            await self._read_disk(disk)
            if _digest(self._order(layer)) == unchanged:
                return False
        return True

    async def _settle(self) -> None:
        """Read the maps to which references may have moved meanwhile.

        These are the maps that were unread or being built when the last VDI's map had been read.
        Later ones can only have copied from those, so a stream of snapshots does not hold this up.
        A map counts as unread again when its clean disk is attached.
        """
        notes, escapes, awaited = self._notes, -1, set[int]()
        give_up = trio.current_time() + BUILDING_PATIENCE_S
        while True:
            async with self._roots.current() as index:
                if index is not self._index:
                    raise RecoveringError("its records are being read again")
            unknown = notes.building | notes.unread.keys()
            awaited = awaited & unknown if escapes == notes.escapes else unknown
            if not awaited:
                return
            escapes = notes.escapes
            if ready := awaited - notes.building:
                if await self._read(sorted(ready)):
                    escapes = -1
            elif trio.current_time() > give_up:
                raise RetryableError("a snapshot, clone or copy is taking a long time")
            else:
                await trio.sleep(BUILDING_POLL_S)

    async def _read_disk(self, disk: int) -> None:
        if disk not in self._disks_read:
            self._disks_read.add(disk)
            maps = self._index.of_disk(self._notes.family, disk, Kind.MAP)
            await self._read([each.layer for each in maps if each.layer not in self._maps_read])

    async def _read(self, maps: Iterable[int]) -> bool:
        """Read some maps, except those being built; return whether any of them can change."""
        notes = self._notes
        found = {each: list(notes.maps[each]) for each in maps if each not in notes.building}
        marks = {each: notes.unread.get(each) for each in found}
        entries = list(chain.from_iterable(found.values()))

        async def read(layer: int) -> None:
            for entry in found[layer]:
                named = await self._reading.read_map(root_map(self._index, entry), self._live)
                notes.note_use(entry.disk, named)
            self._maps_read.add(layer)
            if notes.unread.get(layer) == marks[layer]:
                notes.unread.pop(layer, None)
            await self._turn.give_way()

        if found:
            await for_each(read, found, MAPS_AT_ONCE)
        return any(entry.vdi for entry in entries)

    def _order(self, layer: int) -> Order:
        return Order(layer, self._live.indexes.get(layer, Indexes()).ranges(), layer in self._kept)

    async def _verdict(self, layer: int) -> Verdict:
        await self._turn.give_way()
        order = self._order(layer)
        after = Ordered(_digest(order), True, _few_objects(order, self._kept.get(layer)))
        return Verdict(order, self._owners[layer], self._notes.ordered.get(layer), after)


def _digest(order: Order) -> bytes:
    return xxh3_128_digest(array("Q", chain([order.keep_maps], *order.live)).tobytes())


def _few_objects(order: Order, kept: Entry | None) -> bytes | None:
    if kept and kept.vdi:
        return None  # A VDI's map may get more objects.
    maps = (map_object(order.layer, index) for index in set_bits(kept.maps if kept else 0))
    data = (data_object(order.layer, index) for live in order.live for index in range(*live))
    objects = array("Q", islice(chain(maps, data), FEW_OBJECTS + 1))
    return objects.tobytes() if len(objects) <= FEW_OBJECTS else None
