"""Deleted objects that an older directory brings back go away again, and nothing else does."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import trio

from e2e.soak import slow
from sheepfs.api.analysis.cluster_check import ClusterCheck
from sheepfs.callbacks import completion
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import FencingRecord, RecoveryRecord
from sheepfs.replication.inventory import take_inventory
from sim.directories import copy_of
from sim.packed_cluster import DISK, told
from sim.test_peering import LATER, NEW, OLD, ZEROS, configure, content, end, prepare, start
from sim.test_stories import change, tell, write
from storaged.space import revived

pytestmark = slow

ENOUGH_S = 20


@pytest.fixture(autouse=True)
def _short_delay(monkeypatch):
    monkeypatch.setattr(revived, "DELAY_S", 3.0)


async def stored(cluster):
    return set((await take_inventory(cluster.router)).replicas)


async def until_stored(cluster, expected):
    with trio.move_on_after(90):
        while await stored(cluster) != expected or await cluster.catalog.reclaim.all():
            await trio.sleep(1)
    assert await stored(cluster) == expected
    assert (await ClusterCheck(cluster).run()).clean


async def delete_some(world, cluster):
    """Delete a disk, a base, a part of a frozen layer and of an open one; return earlier disks."""
    catalog = cluster.catalog
    configure(world, "recovery", RecoveryRecord(peer_wait_s=5))
    for name in "v.raw", "gone.raw", "other.raw":
        await catalog.vdis.create(name, 4 * OBJECT_SIZE, len(world.nodes))
        await change(cluster, name, 0, OLD)
    await change(cluster, "v.raw", OBJECT_SIZE, OLD)
    await cluster.snapshot("v.raw", "s")
    await change(cluster, "v.raw", 2 * OBJECT_SIZE, OLD)
    before, objects = {node: copy_of(node.disk) for node in world.nodes}, await stored(cluster)
    await change(cluster, "v.raw", 4096, NEW)
    async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
        await volume.attach()
        await volume.punch(2 * OBJECT_SIZE, OBJECT_SIZE)
        await completion(volume.flush)
    await catalog.snapshots.delete("v.raw", "s", 0)
    await catalog.vdis.delete("gone.raw", 0)
    await trio.sleep(6)
    assert len(objects - await stored(cluster)) == 5
    return before


async def return_stale(world, before, count=1, then_s=3.0):
    """End all nodes, and start some with their earlier disks; return the others."""
    await end(world.nodes)
    for node in world.nodes[:count]:
        node.disk = before[node]
    await start(world.nodes[:count], then_s)
    return world.nodes[count:]


@pytest.mark.parametrize(("count", "late_s"), [(1, 3), (1, 30), (2, 3)])
def test_what_an_older_directory_brings_back_goes_away(count, late_s):
    async def story(world, cluster):
        before = await delete_some(world, cluster)
        live = await stored(cluster)
        layers = {f: roots.layers for f, roots in (await cluster.catalog.roots.all()).items()}
        await start(await return_stale(world, before, count, late_s))
        await world.wait_whole()
        await until_stored(cluster, live)
        assert await content(cluster) == [OLD, OLD, ZEROS]
        assert {f: r.layers for f, r in (await cluster.catalog.roots.all()).items()} == layers

    tell(story, groups=2, as_it_is=True)


def test_an_open_layer_is_swept_after_its_holder_and_spares_the_next_one():
    async def story(world, cluster):
        before = await delete_some(world, cluster)
        record, _ = await cluster.catalog.vdis.get("v.raw")
        live, discarded = await stored(cluster), data_object(record.layer, 2)
        carry_out = revived.OutageSweep._carry_out

        async def after_a_write(self, order, epoch):
            if order.layer == record.layer:
                await change(cluster, "v.raw", 3 * OBJECT_SIZE, LATER)
            await carry_out(self, order, epoch)

        with patch.object(revived.OutageSweep, "_carry_out", after_a_write):
            async with cluster.opened(record.id) as volume:
                await volume.attach()
                await start(await return_stale(world, before))
                await world.wait_whole()
                await write(volume, 0, LATER)
                await until_stored(cluster, live | {discarded})
            await until_stored(cluster, live | {data_object(record.layer, 3)})

    tell(story, groups=2, as_it_is=True)


def test_a_layer_stays_that_the_only_copy_of_a_map_names_again():
    async def story(world, cluster):
        await prepare(world, cluster)
        await cluster.snapshot("v.raw", "s")
        await change(cluster, "v.raw", 0, OLD)
        layer = (await cluster.catalog.vdis.get("v.raw"))[0].layer
        await cluster.snapshot("v.raw", "t")
        before = {node: copy_of(node.disk) for node in world.nodes}
        await change(cluster, "v.raw", 0, LATER)
        await cluster.catalog.snapshots.delete("v.raw", "t", 0)
        await trio.sleep(6)
        assert await cluster.catalog.layers.family_of(layer) is None
        await return_stale(world, before, then_s=ENOUGH_S)
        assert await cluster.catalog.layers.family_of(layer)
        assert await content(cluster) == [OLD, NEW, NEW]

    tell(story, groups=1, nodes=1, as_it_is=True)


def test_restored_metadata_proves_no_deletion():
    async def story(world, cluster):
        before = await delete_some(world, cluster)
        live = await stored(cluster)
        fencing = Put(world.keys.fencing, FencingRecord(0, 1000).encode())
        world.etcd.commit(Transaction([], [fencing]))
        await start(await return_stale(world, before), ENOUGH_S)
        # Only the dead part of a known, frozen layer has gone.
        assert len(await stored(cluster) - live) == 4

    tell(story, groups=2, as_it_is=True)


@told()
async def test_the_packs_of_revived_objects_are_dropped_again(world, cold):
    await cold.pack()
    before = {node: copy_of(node.disk) for node in world.nodes}
    await cold.mount.catalog.vdis.delete(DISK, 0)
    del cold.content[DISK]
    await trio.sleep(6)
    await start(await return_stale(world, before, 2))
    await world.wait_whole()
    await until_stored(cold.mount, set())
    await cold.until("no shards", lambda: not any(n.disk.paths("packs") for n in world.nodes))
