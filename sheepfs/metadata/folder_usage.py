"""What counts towards a folder's quota, as it is now or as a transaction would leave it.

Always holds:
- Usage is computed from the records of disks and snapshots. There is no counter that could drift.
- A disk that is deleted but still open counts in its former folder. The trash does not count.
- The disks that backups and restores need for themselves do not count towards the size.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

from sheepfs.core.kv import Delete, KeyValue, Put
from sheepfs.core.names import DELETED
from sheepfs.core.records import NameRecord, RetiredRecord, VdiRecord
from sheepfs.metadata.transactions import Records
from sheepfs.metadata.vm_sets import is_state_disk
from sheepfs.runtime.turns import in_turns

STATE_DISK_BYTES = 16 << 20
"""The largest state disk of a VM. A larger disk in their folder is a user's, and counts."""
_PREFIXES_AT_ONCE = 100
"""etcd allows 128 operations in a request."""
_NO_REVISION = 1 << 62
"""No key has changed after this revision, so a read only counts the keys."""


class _Disk(NamedTuple):
    """A disk, or with size 0 a deleted one whose snapshots are left."""

    id: int
    size_bytes: int


@dataclass(frozen=True)
class FolderUsage:
    """The disks in a folder and below it.

    Attributes:
        prefix: of the names in the folder; empty for the root.
        disks: by the key of their record.
    """

    records: Records
    prefix: str
    disks: dict[str, _Disk]

    @classmethod
    async def read(cls, records: Records, folder: str) -> Self:
        """Read a folder's disks. Records that cannot be decoded are left out, as in listings."""
        usage = cls(records, f"{folder}/" if folder else "", {})
        keys, store = records.keys, records.store
        # A deletion moves a disk along these three prefixes, so in this order none is missed.
        named, _ = await store.list(keys.vdis + usage.prefix)
        still_open = await usage._deleted_but_open()
        retired, _ = await store.list(keys.retired + usage.prefix)
        await in_turns(usage._add, [*named, *still_open, *retired])
        return usage

    async def _deleted_but_open(self) -> list[KeyValue]:
        found, _ = await self.records.store.list(self.records.keys.vdis + DELETED)
        return [kv for kv in found if await self._is_inside(kv.key, {})]

    async def _is_inside(self, key: str, drafted: dict[str, bytes]) -> bool:
        """Return whether a key is that of a disk in the folder; `drafted` overrides etcd."""
        keys = self.records.keys
        if not key.startswith(keys.vdis + DELETED):
            return key.startswith((keys.vdis + self.prefix, keys.retired + self.prefix))
        name_key = keys.vdi_names + key.removeprefix(keys.vdis + DELETED)
        if name_key in drafted:
            return NameRecord.decode(drafted[name_key]).shown.startswith(self.prefix)
        named = await self.records.get(name_key, NameRecord)
        return named is not None and named.shown.startswith(self.prefix)

    def _add(self, kv: KeyValue) -> None:
        if disk := self.records.parsed(kv, self._parse):
            self.disks[kv.key] = disk

    def _parse(self, kv: KeyValue) -> _Disk:
        if kv.key.startswith(self.records.keys.retired):
            return _Disk(RetiredRecord.decode(kv.value).vdi, 0)
        record = VdiRecord.decode(kv.value)
        name = kv.key.removeprefix(self.records.keys.vdis)
        if is_state_disk(name) and record.uid == 0 and record.charged_size <= STATE_DISK_BYTES:
            return _Disk(record.id, 0)
        return _Disk(record.id, record.charged_size)

    async def after(self, changes: Sequence[Put | Delete]) -> FolderUsage:
        """Return the folder as these changes would leave it."""
        usage = FolderUsage(self.records, self.prefix, dict(self.disks))
        drafted = {change.key: change.value for change in changes if isinstance(change, Put)}
        for change in changes:
            usage.disks.pop(change.key, None)
        inside = [key for key in drafted if await self._is_inside(key, drafted)]
        await in_turns(usage._add, [KeyValue(key, drafted[key], 0, 0) for key in inside])
        return usage

    @property
    def ids(self) -> set[int]:
        """The disks whose snapshots count."""
        return {disk.id for disk in self.disks.values()}

    @property
    def size_bytes(self) -> int:
        """The summed size. A disk that was deleted during the read has two keys, but one size."""
        return sum(disk.size_bytes for disk in set(self.disks.values()))


async def count_snapshots(records: Records, vdis: Collection[int]) -> int:
    """Count the snapshots of some disks, without fetching their records."""
    prefixes, total = [records.keys.snapshots_of(vdi) for vdi in vdis], 0
    for first in range(0, len(prefixes), _PREFIXES_AT_ONCE):
        some = prefixes[first : first + _PREFIXES_AT_ONCE]
        total += (await records.store.read((), some, _NO_REVISION)).total
    return total


async def added_snapshots(
    before: FolderUsage, after: FolderUsage, changes: Sequence[Put | Delete]
) -> int:
    """Return by how many the snapshots of a folder grow. Each one that is put counts as new."""
    records, old, new = before.records, before.ids, after.ids
    added = await count_snapshots(records, new - old) - await count_snapshots(records, old - new)
    prefixes = {records.keys.snapshots_of(vdi) for vdi in new}
    for change in changes:
        if change.key.rpartition("/")[0] + "/" in prefixes:
            added += 1 if isinstance(change, Put) else -1
    return added
