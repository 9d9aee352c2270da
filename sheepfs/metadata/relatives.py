"""A family's maps for reports, found without listing all snapshots and layers."""

from __future__ import annotations

from sheepfs.core.kv import KeyValue
from sheepfs.core.records import RetiredRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.root_index import RootIndex
from sheepfs.metadata.roots import Roots, gather
from sheepfs.runtime.tasks import for_each
from sheepfs.runtime.turns import Turn

FEW_DISKS = 100
"""In a cluster of no more, all records are read."""
READS_AT_ONCE = 8


async def roots_for_report(catalog: Catalog, family: int, vdi: int) -> Roots:
    """Return the maps and open layers of the family of a VDI, or of its snapshots.

    Never delete on this: it is not of one revision, and it lacks the records of layers and the
    snapshots of another VDI that has left the family.
    """
    keys, store = catalog.keys, catalog.store
    vdis, revision = await store.list(keys.vdis)
    if len(vdis) <= FEW_DISKS:
        return await catalog.roots.of(family)
    index, number = RootIndex(keys, revision), b"%d" % family

    def take(found: list[KeyValue]) -> None:
        for kv in found:
            if number in kv.value:  # Much cheaper than decoding.
                index.add(kv)

    async def take_snapshots(disk: int) -> None:
        take((await store.list(keys.snapshots_of(disk)))[0])

    take(vdis)
    take((await store.list(keys.trash))[0])
    deleted = await catalog.records.read_all(
        keys.retired, lambda kv: RetiredRecord.decode(kv.value).vdi
    )
    members = index.families[family].disks if family in index.families else ()
    await for_each(take_snapshots, {vdi, *members, *deleted}, READS_AT_ONCE)
    index.check()
    return await gather(index, family, Turn())
