"""The leader's notes for reclaim: which disks need a look, and which may name each layer.

A *disk* is a VDI with its snapshots. The notes live in memory and follow the index of records;
new ones know nothing, so they have all maps of a family read.

Always holds:
- If a map names a layer, its disk is among the layer's `users`, is the disk that the layer was made
  for, or the map is `unread` or `lapsed`. For a map gains only its own open layers, unless its
  layer's record is rewritten (`begin_sharing`).
- `pending` and `due` only say where to look first. They never make an object dead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import islice, takewhile
from math import inf
from typing import NamedTuple

import trio

from sheepfs.metadata.root_index import Entry, Kind, RootIndex
from sheepfs.metadata.store import Revision
from sheepfs.runtime.turns import in_turns

ROUTINE_S = 3600.0
"""A disk that changes gets a look this often: overwriting frees objects without a request."""
DUE_AT_ONCE = 1024
FEW_DISKS = 8
"""So many are looked at together. In a family that has no more, these are all."""


class Ordered(NamedTuple):
    """The last order for a frozen layer."""

    digest: bytes
    is_done: bool = False
    objects: bytes | None = None
    """The ids of all that it kept, packed; None if they are many."""


def _is_attach(old: Entry, new: Entry) -> bool:
    """Return whether a clean disk was attached. Only one copy of its map may have been read."""
    return bool(old.vdi and new.vdi and old.vdi.clean and not new.vdi.clean)


class FamilyLedger:
    """The notes on one family."""

    def __init__(self, index: RootIndex, family: int) -> None:
        self.index = index
        self.family = family
        self.maps: dict[int, list[Entry]] = {}
        self.open: Counter[int] = Counter()
        self.building: set[int] = set()
        self.unread: dict[int, int] = {}
        """Map -> the revision since which it may name anything."""
        self.lapsed: set[int] = set()
        """Maps whose sharing has not finished: entries may arrive late, so each look reads them."""
        self.escapes = 0
        """Maps that were deleted unread; others may have copied from them."""
        self.users: dict[int, set[int]] = {}
        self.used: dict[int, set[int]] = {}
        """Disk -> layers: the inverse of `users`."""
        self.ordered: dict[int, Ordered] = {}
        self.pending: dict[int, float] = {}
        """Disk -> a bound on the layers to which it has lost references. The latest is last."""
        self.waiting: set[int] = set()
        """Disks with a layer whose order some node has yet to carry out."""
        self.wants_all = False
        """Start over once nothing is pending; at once, such requests could starve a family."""

    @property
    def has_work(self) -> bool:
        """Whether something can be done without waiting for nodes."""
        return bool(self.pending) or self.wants_all

    def add(self, entry: Entry) -> None:
        """Take a record; one that changes is added before its old entry is removed."""
        layer = entry.layer
        if entry.kind is Kind.BUILDING:
            self.building.add(layer)
        if entry.kind is Kind.MAP:
            others = self.maps.setdefault(layer, [])
            is_new = all(other.disk != entry.disk for other in others)
            if is_new or any(_is_attach(other, entry) for other in others):
                self.unread[layer] = self.index.revision
            others.append(entry)
            self.open.update(entry.open)
            self.note_use(entry.disk, (layer, *entry.open))
        elif layer in self.maps:
            self.unread[layer] = self.index.revision
        self._check_sharing(layer)

    def _check_sharing(self, layer: int) -> None:
        vdis = (each.vdi for each in self.maps.get(layer, ()) if each.vdi)
        if any(map(self.index.may_be_sharing, vdis)):
            self.lapsed.add(layer)
        elif layer in self.lapsed:
            self.lapsed.remove(layer)
            if layer in self.maps:
                self.unread[layer] = self.index.revision

    def remove(self, entry: Entry, is_gap: bool = False) -> None:
        """Take the end of a record."""
        layer = entry.layer
        if entry.kind is Kind.MAP:
            for each in entry.open:
                self.open[each] -= 1
                if not self.open[each]:
                    del self.open[each]
            self.maps[layer].remove(entry)
            if not self.maps[layer]:
                del self.maps[layer]
                self.escapes += self.unread.pop(layer, None) is not None
                self.want(entry.disk, inf if entry.vdi else layer)
        elif entry.kind is Kind.BUILDING:
            if not self.index.is_building(layer):
                self.building.discard(layer)
                # Within a gap, its map may have been published, copied and deleted.
                self.escapes += is_gap and layer not in self.maps and layer not in self.open
        elif self.index.layer(layer) is None:
            self.ordered.pop(layer, None)
            for disk in self.users.pop(layer, ()):
                self.used[disk].discard(layer)
        self._check_sharing(layer)

    def is_frozen(self, layer: int) -> bool:
        """Return whether a layer gets no new objects."""
        return layer not in self.open and layer not in self.building

    def note_use(self, disk: int, layers: Iterable[int]) -> None:
        """Note that a disk may name some layers."""
        used = self.used.setdefault(disk, set())
        for layer in set(layers) - used:
            used.add(layer)
            self.users.setdefault(layer, set()).add(disk)

    def drop_if_gone(self, disk: int) -> None:
        """Forget what a disk used, if it has no map and needs no further look."""
        if disk not in self.pending and not self.index.of_disk(self.family, disk, Kind.MAP):
            for layer in self.used.pop(disk, ()):
                self.users[layer].discard(disk)

    def want(self, disk: int, up_to: float = inf) -> None:
        """Have a disk looked at next."""
        self.pending[disk] = max(up_to, self.pending.pop(disk, 0))

    def resume(self) -> None:
        """Queue the disks that wait, behind all others."""
        again = dict.fromkeys(sorted(self.waiting), inf)
        self.pending = again | self.pending | again
        self.waiting.clear()

    def take(self) -> dict[int, float]:
        """Remove and return the next part of `pending`."""
        taken = dict(self.pending.popitem() for _ in range(min(FEW_DISKS, len(self.pending))))
        known = self.index.families.get(self.family)
        if taken and known and len(known.disks) <= FEW_DISKS:
            taken = dict.fromkeys(known.disks, max(taken.values(), default=inf)) | taken
        self.waiting.difference_update(taken)
        return taken


class Ledger:
    """The notes on all families, for as long as one index lasts."""

    def __init__(self, index: RootIndex) -> None:
        self.index = index
        self.families: dict[int, FamilyLedger] = {}
        self.abandoned: set[tuple[int, int]] = set()
        """(family, disk) of layers whose builder's lease has ended."""
        self._due: dict[tuple[int, int], float] = {}
        for family, entries in index.families.items():
            for disk in entries.disks:
                self.look_later(family, disk)
        self._revision = index.revision
        index.on_change = self._follow

    async def of(self, family: int) -> FamilyLedger:
        """Return a family's notes. The index must not change meanwhile."""
        notes = self.families.get(family)
        if notes is None or (notes.wants_all and not notes.pending):
            notes = FamilyLedger(self.index, family)
            if known := self.index.families.get(family):
                await in_turns(notes.add, (entry for _, entry in known.items()))
                notes.pending = dict.fromkeys(known.disks, inf)
                self.families[family] = notes
        return notes

    def look_later(self, family: int, disk: int) -> None:
        """Have a disk looked at within the hour."""
        self._due.setdefault((family, disk), trio.current_time() + ROUTINE_S)

    def due(self, most: int) -> list[tuple[int, int]]:
        """Return (family, disk) of some that need a request. Seeing it ends the need."""
        now = trio.current_time()
        routine = takewhile(lambda each: self._due[each] <= now, self._due)
        return [*self.abandoned, *islice(routine, most)]

    def _follow(self, revision: Revision, added: list[Entry], removed: list[Entry]) -> None:
        is_gap, self._revision = revision.number > self._revision + 1, revision.number
        for entry in added:
            self.look_later(entry.family, entry.disk)
            if notes := self.families.get(entry.family):
                notes.add(entry)
        for entry in removed:
            if notes := self.families.get(entry.family):
                notes.remove(entry, is_gap)
            if entry.kind is Kind.BUILDING and not revision.put:
                self.abandoned.add((entry.family, entry.disk))
            if entry.family not in self.index.families:
                self.families.pop(entry.family, None)
                self._due.pop((entry.family, entry.disk), None)
        for kv in revision.put:
            family = kv.key.removeprefix(self.index.keys.reclaim)
            if family != kv.key and family.isdecimal():
                causes = [each for each in (*added, *removed) if each.family == int(family)]
                self._requested(int(family), kv.value, causes)
                # A family has one key, so a gap shows only the last of its requests.
                for due, disk in self.due(DUE_AT_ONCE) if is_gap else ():
                    if due == int(family):
                        self._requested(due, b"%d" % disk, [])

    def _is_covered(self, family: int, disk: int) -> bool:
        """Return whether a snapshot keeps all that a VDI overwrites: its holder asks in vain."""
        maps = self.index.of_disk(family, disk, Kind.MAP)

        def touched(layers: Iterable[int]) -> int:
            return max((each.revision for each in map(self.index.layer, layers) if each), default=0)

        changing = (layer for each in maps if each.vdi for layer in (each.layer, *each.open))
        return touched(each.layer for each in maps if not each.vdi) > touched(changing)

    def _requested(self, family: int, value: bytes, causes: list[Entry]) -> None:
        """A request is about the disk that it names, else those of its transaction, else all."""
        disks = [each.disk for each in causes if each.vdi or each.kind is not Kind.MAP]
        if value.isdigit():
            key = family, int(value)
            is_ours = key in self.abandoned or self._due.get(key, inf) <= trio.current_time()
            if not is_ours and self._is_covered(*key):
                self.look_later(*key)
                return
            disks.append(int(value))
            self.abandoned.discard(key)
            self._due.pop(key, None)
        if notes := self.families.get(family):
            notes.wants_all |= not (disks or causes)
            for disk in disks:
                notes.want(disk)
