"""The records that keep objects alive, in memory, by family and disk. Pure.

etcd has no such index: older programs would not maintain it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import pool_of_layer
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue
from sheepfs.core.names import snapshot_file
from sheepfs.core.records import HolderRecord, LayerRecord, SnapshotRecord, TrashRecord, VdiRecord
from sheepfs.metadata.store import Revision


class Kind(Enum):
    """What a record is about; a MAP is that of a VDI or snapshot, also in the trash."""

    LAYER = auto()
    BUILDING = auto()
    MAP = auto()


class Entry(NamedTuple):
    """The part of a record that bears on reclaim."""

    kind: Kind
    family: int
    disk: int
    """The id of the VDI that it belongs to, which may be gone."""
    layer: int
    revision: int
    maps: int = 0
    what: str = ""
    vdi: VdiRecord | None = None
    is_rewritten: bool = False
    """The record of a layer has changed since its creation."""
    digest: int = 0
    """Of the whole record."""

    @property
    def open(self) -> set[int]:
        """Its layers that take writes."""
        return {self.vdi.layer, self.vdi.next} - {0} if self.vdi else set()


class FamilyIndex:
    """The entries of one family."""

    def __init__(self) -> None:
        self.disks: dict[int, dict[str, Entry]] = {}
        """Disk -> its entries, by key."""
        self._pools: Counter[int] = Counter()
        self._roots = 0

    @property
    def pools(self) -> set[int]:
        """See `Roots.pools`."""
        return set(+self._pools) if self._roots else set()

    def items(self) -> Iterator[tuple[str, Entry]]:
        """Yield all entries with their keys."""
        for entries in self.disks.values():
            yield from entries.items()

    def add(self, key: str, entry: Entry) -> None:
        """Add an entry whose key is new."""
        self.disks.setdefault(entry.disk, {})[key] = entry
        self._count(entry, 1)

    def remove(self, key: str, entry: Entry) -> None:
        """Undo `add`."""
        del self.disks[entry.disk][key]
        if not self.disks[entry.disk]:
            del self.disks[entry.disk]
        self._count(entry, -1)

    def _count(self, entry: Entry, step: int) -> None:
        self._roots += step * (entry.kind is not Kind.LAYER)
        for layer in (entry.layer, *entry.open):
            self._pools[pool_of_layer(layer)] += step


class RootIndex:
    """All entries at one revision.

    Attributes:
        layer_counts: disk -> how many layers were created for it, in any family.
        on_change: told of each revision once it is applied, with the entries added and removed.
    """

    def __init__(self, keys: Keys, revision: int) -> None:
        self.keys = keys
        self.revision = revision
        self.families: dict[int, FamilyIndex] = {}
        self.layer_counts: Counter[int] = Counter()
        self.on_change: Callable[[Revision, list[Entry], list[Entry]], None] | None = None
        self._entries: dict[str, Entry] = {}
        self._claims: dict[str, KeyValue] = {}
        """The keys of locks and holders."""
        self._unreadable: dict[str, str] = {}

    def check(self) -> None:
        """Raise ProtocolError if any record cannot be read."""
        for key, why in self._unreadable.items():
            raise ProtocolError(
                f"etcd key {key!r} cannot be read, so nobody can tell what it uses: {why}"
            )

    def layer(self, layer: int) -> Entry | None:
        """Return the entry of a layer's record."""
        return self._entries.get(self.keys.layer(layer))

    def of_disk(self, family: int, disk: int, kind: Kind) -> list[Entry]:
        """Return a disk's entries of one kind."""
        entries = self.families[family].disks.get(disk, {}) if family in self.families else {}
        return [entry for entry in entries.values() if entry.kind is kind]

    def is_building(self, layer: int) -> bool:
        """Return whether a layer's map is being made."""
        return self.keys.building_layer(layer) in self._entries

    def is_locked(self, vdi: int) -> bool:
        """Return whether a VDI has a holder."""
        return self.keys.lock(vdi) in self._claims

    def may_be_sharing(self, vdi: VdiRecord) -> bool:
        """Return whether a holder may yet store copied references, even without its lease."""
        entry = self.layer(vdi.map)
        if vdi.clean or not (entry and entry.is_rewritten):
            return False
        holder = self._claims.get(self.keys.holder(vdi.id))
        if holder and holder.create_revision > entry.revision:
            return False  # It was detached cleanly since.
        with suppress(ProtocolError):
            return not holder or HolderRecord.decode(holder.value).shared != entry.revision
        return True

    def known_keys(self) -> set[str]:
        """Return the keys whose deletion would change the index."""
        return {*self._entries, *self._claims, *self._unreadable}

    def has(self, kv: KeyValue) -> bool:
        """Return whether adding a key would change nothing."""
        if entry := self._entries.get(kv.key):
            return (entry.revision, entry.digest) == (kv.mod_revision, xxh3_64_intdigest(kv.value))
        keys = self.keys
        kept = keys.layers, keys.building, keys.vdis, keys.snapshots, keys.trash
        return self._claims.get(kv.key) == kv or not kv.key.startswith(
            (*kept, keys.locks, keys.holders)
        )

    def apply(self, revision: Revision) -> None:
        """Take the next revision, or the net change of several."""
        keys = (*revision.deleted, *(kv.key for kv in revision.put))
        removed = list(filter(None, map(self._remove, keys)))
        added = list(filter(None, map(self.add, revision.put)))
        self.revision = revision.number
        if self.on_change:
            self.on_change(revision, added, removed)

    def add(self, kv: KeyValue) -> Entry | None:
        """Take a new key of any kind."""
        if kv.key.startswith((self.keys.locks, self.keys.holders)):
            self._claims[kv.key] = kv
        try:
            entry = entry_of(self.keys, kv)
        except (ProtocolError, ValueError) as error:
            self._unreadable[kv.key] = str(error)
            return None
        if entry:
            self._entries[kv.key] = entry
            if entry.family not in self.families:
                self.families[entry.family] = FamilyIndex()
            self.families[entry.family].add(kv.key, entry)
            if entry.kind is Kind.LAYER:
                self.layer_counts[entry.disk] += 1
        return entry

    def _remove(self, key: str) -> Entry | None:
        self._claims.pop(key, None)
        self._unreadable.pop(key, None)
        if entry := self._entries.pop(key, None):
            self.families[entry.family].remove(key, entry)
            if not self.families[entry.family].disks:
                del self.families[entry.family]
            self.layer_counts[entry.disk] -= entry.kind is Kind.LAYER
            if not self.layer_counts[entry.disk]:
                del self.layer_counts[entry.disk]
        return entry


def entry_of(keys: Keys, kv: KeyValue) -> Entry | None:
    """Return None for a key that keeps nothing alive. Raises ProtocolError, ValueError."""
    key, revision, digest = kv.key, kv.mod_revision, xxh3_64_intdigest(kv.value)
    for prefix, kind in ((keys.layers, Kind.LAYER), (keys.building, Kind.BUILDING)):
        if key.startswith(prefix):
            layer, born = int(key.removeprefix(prefix)), LayerRecord.decode(kv.value)
            is_rewritten = revision != kv.create_revision
            return Entry(
                kind,
                born.family,
                born.vdi,
                layer,
                revision,
                is_rewritten=is_rewritten,
                digest=digest,
            )
    record: VdiRecord | SnapshotRecord
    if key.startswith(keys.vdis):
        record, what = VdiRecord.decode(kv.value), f"VDI {key.removeprefix(keys.vdis)}"
    elif key.startswith(keys.snapshots):
        record = SnapshotRecord.decode(kv.value)
        what = f"snapshot {key.removeprefix(keys.snapshots)}"
    elif key.startswith(keys.trash):
        item = TrashRecord.decode(kv.value)
        record = (SnapshotRecord if item.tag else VdiRecord).decode(item.record.encode())
        what = f"{snapshot_file(item.name, item.tag) if item.tag else item.name} in the trash"
    else:
        return None
    disk, vdi = (record.id, record) if isinstance(record, VdiRecord) else (record.vdi, None)
    return Entry(
        Kind.MAP, record.family, disk, record.map, revision, record.maps, what, vdi, digest=digest
    )
