"""The marks on disks that may show former contents after a restore of metadata.

Always holds:
- Only a decision removes a mark, and the same restore does not mark that disk again.
- A restore that has marked a disk is not released automatically.
Source: docs/internals/restore.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from sheepfs.admin.base.client import Client, with_catalog
from sheepfs.admin.base.names import find_vdi
from sheepfs.admin.repair.replaced_maps import Doubt
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.doubt import ADOPT, check_not_doubtful
from sheepfs.core.errors import TerminalError, UsageError, VdiNotFoundError
from sheepfs.core.records import TrashRecord, VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.stored_map import read_map, write_map
from sheepfs.metadata.transactions import Draft
from sheepfs.recovery.hold import awaits_adoption

MOST_CANDIDATES = 50
"""Keeps a record small. The youngest maps are kept."""


@dataclass(frozen=True, slots=True)
class DoubtfulDisk:
    """A disk that takes no writes, and whose backups are neither made nor pruned.

    Attributes:
        candidates: the found disks and snapshots that may have its newest data, youngest first.
    """

    name: str
    reason: str
    candidates: list[str]

    @classmethod
    def of(cls, name: str, record: VdiRecord, names: Mapping[int, str]) -> DoubtfulDisk:
        """Describe a marked record, given the names of the found maps."""
        return cls(name, record.doubt, [names[each] for each in _maps_of(record) if each in names])


@with_catalog
async def doubtful_disks(catalog: Catalog) -> list[DoubtfulDisk]:
    """Return the disks that await a decision, sorted by name."""
    marked = await marked_disks(catalog)
    names = await found_names(catalog) if marked else {}
    return [DoubtfulDisk.of(name, record, names) for name, record in marked.items()]


@with_catalog
async def marked_disks(catalog: Catalog) -> dict[str, VdiRecord]:
    """Return the records of the doubtful disks, by name."""
    return {name: record for name, record, _ in await catalog.vdis.all() if record.doubt}


@with_catalog
async def found_names(catalog: Catalog) -> dict[int, str]:
    """Return the names of the maps that may be candidates: not of those that a swap gave away."""
    names = {each.record.map: each.file for each in await catalog.snapshots.all()}
    return names | {disk.map: name for name, disk, _ in await catalog.vdis.all() if disk.found_in}


async def keep_contents(client: Client | Cluster, name: str) -> bool:
    """Decide that a disk has the right contents; return whether it was doubtful.

    This also works after the release, since a marked disk may come back from the trash.

    Raises VdiNotFoundError.
    """
    catalog = client.catalog
    _, disk = await find_vdi(catalog, name)
    if disk.doubt:
        found = await read_map(catalog.store, catalog.keys)
        epoch = found.map.restore.epoch if found and found.map.restore else 0
        await catalog.vdis.update(disk.id, lambda record: decided(record, epoch))
    return bool(disk.doubt)


def decided(record: VdiRecord, epoch: int) -> VdiRecord:
    """Return a record without its mark. `epoch` is that of the restore."""
    return replace(record, doubt="", doubt_maps="", decided_in=epoch)


def with_doubt(record: VdiRecord, doubt: Doubt, epoch: int) -> VdiRecord:
    """Return a record with a mark, unless the restore of `epoch` has found or settled the disk."""
    if epoch in (record.decided_in, record.found_in):
        return record
    maps = sorted({*_maps_of(record), *doubt.maps}, reverse=True)[:MOST_CANDIDATES]
    reason = doubt.reason if doubt.maps else record.doubt or doubt.reason
    return replace(record, doubt=reason, doubt_maps=" ".join(f"{each:x}" for each in maps))


def _maps_of(record: VdiRecord) -> list[int]:
    return [int(each, 16) for each in record.doubt_maps.split()]


@with_catalog
async def mark(catalog: Catalog, vdi: int, doubt: Doubt, epoch: int, draft: Draft) -> None:
    """Draft the mark on a disk, which may be in use or in the trash."""
    key = catalog.keys.trashed(vdi)
    if item := await draft.get(key, TrashRecord):
        record = with_doubt(VdiRecord.decode(item.record.encode()), doubt, epoch)
        draft.put(key, replace(item, record=record.encode().decode()))
        return
    try:
        name, record, revision = await catalog.vdis.find(vdi)
    except VdiNotFoundError:
        return
    draft.unchanged(catalog.keys.vdi(name), revision)
    draft.put(catalog.keys.vdi(name), with_doubt(record, doubt, epoch))


@with_catalog
async def prevent_automatic_release(catalog: Catalog) -> None:
    """Give the hold a reason, since the leader ends one that has none. Raises SheepError."""
    while found := await read_map(catalog.store, catalog.keys):
        restore = found.map.restore
        if restore is None:
            raise UsageError("the restore was released meanwhile")
        if restore.doubts():
            return
        held = replace(found.map, restore=restore._replace(was_in_use=True))
        await write_map(catalog.store, catalog.keys, found, held.with_changes())


@with_catalog
async def check_adopted(catalog: Catalog) -> None:
    """Raise TerminalError while nobody knows yet which disks are doubtful."""
    if await awaits_adoption(catalog.store, catalog.keys):
        raise TerminalError(
            "the metadata was restored, and a disk may still lack its later data. Backups and"
            f" schedules wait for: {ADOPT}"
        )


@with_catalog
async def check_may_back_up(catalog: Catalog, vdi: int) -> None:
    """Raise TerminalError if a backup of this disk or its snapshots may have former contents."""
    await check_adopted(catalog)
    try:
        name, record, _ = await catalog.vdis.find(vdi)
    except VdiNotFoundError:
        return  # Only its snapshots are left.
    check_not_doubtful(name, record)
