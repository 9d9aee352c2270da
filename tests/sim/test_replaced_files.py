"""A file that replaces a disk with snapshots: they keep their data, and work as its own."""

from __future__ import annotations

import pytest
import trio
from backend_conformance import read

from e2e.soak import slow
from sheepfs.core.names import HANDOVER
from sim.stories import MIB, change, tell

pytestmark = slow


async def start_of(cluster, name):
    async with cluster.opened((await cluster.lookup(name)).id) as volume:
        return await read(volume, 0, 3)


async def reclaim(world, cluster):
    await cluster.catalog.trash.purge_all()
    while (await cluster.store.list(world.keys.reclaim))[0]:
        await trio.sleep(1)


@pytest.mark.parametrize("by_rename", [False, True])
def test_inherited_snapshots_outlive_the_former_file_and_can_be_rolled_back_to(by_rename):
    async def story(world, cluster):
        former = await cluster.create("vm.raw", 0o600, 0, 0)
        await cluster.resize(former.id, 8 * MIB)
        for tag in "one", "two":
            await change(cluster, "vm.raw", 0, tag.encode())
            await cluster.snapshot(former.id, tag)
        # The leader then has notes that say which disk uses each layer.
        await cluster.snapshot(former.id, "spare")
        await cluster.delete("vm@spare.raw")
        await reclaim(world, cluster)

        if by_rename:
            new = await cluster.create("temporary", 0o600, 0, 0)
            await cluster.rename("temporary", "vm.raw", replace=True)
        else:
            await cluster.delete("vm.raw")
            new = await cluster.create("vm.raw", 0o600, 0, 0)
        await change(cluster, "vm.raw", 0, b"new")
        await cluster.snapshot(new.id, "new")
        await reclaim(world, cluster)

        for tag, size in ("one", 8 * MIB), ("new", 3), ("two", 8 * MIB):
            snapshot = await cluster.catalog.snapshots.get("vm.raw", tag)
            await cluster.rollback(new.id, snapshot.record)
            await cluster.delete(snapshot.file)
            await reclaim(world, cluster)
            assert await start_of(cluster, "vm.raw") == tag.encode()
            assert (await cluster.lookup("vm.raw")).size == size

        await cluster.delete("vm.raw")
        await reclaim(world, cluster)
        assert not await cluster.catalog.layers.all()
        assert not await cluster.catalog.names.all()

    tell(story)


def test_a_file_without_snapshots_keeps_its_settings_for_the_same_owner():
    async def story(world, cluster):
        vdis = cluster.catalog.vdis
        await vdis.create("tpm.raw", 0, 2, uid=7, attributes={HANDOVER: "on", "team": "red"})
        for uid, expected in (7, (2, {HANDOVER: "on"})), (8, (3, {})):
            await cluster.delete("tpm.raw")
            await cluster.create("tpm.raw", 0o600, uid, 0)
            record, _ = await vdis.get("tpm.raw")
            assert (record.copies, record.attributes) == expected

    tell(story)
