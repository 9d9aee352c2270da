"""Deleted objects that an older directory brings back go away again, and nothing else does."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from sheepfs.api.analysis.cluster_check import ClusterCheck
from sheepfs.callbacks import completion
from sheepfs.core.geometry import MAP_ENTRIES_PER_OBJECT, OBJECT_SIZE, data_object, map_object
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import FencingRecord, RecoveryRecord
from sheepfs.replication.inventory import take_inventory
from sim.directories import copy_of
from sim.outages import LATER, NEW, OLD, ZEROS, configure, content, end, prepare, start
from sim.packed_cluster import DISK, told
from sim.stories import change, tell, write
from storaged.space import revived
from storaged.space.live import Indexes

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


@pytest.mark.parametrize(("copies", "is_frozen"), [(1, False), (1, True), (2, True)])
def test_data_stays_that_only_an_absent_newer_map_names(copies, is_frozen):
    async def story(world, cluster):
        catalog = cluster.catalog
        configure(world, "recovery", RecoveryRecord(peer_wait_s=5))
        await catalog.vdis.create("v.raw", 8 * OBJECT_SIZE, copies)
        await change(cluster, "v.raw", 0, OLD)
        await cluster.snapshot("v.raw", "r")
        await change(cluster, "v.raw", 0, NEW)
        await cluster.snapshot("v.raw", "s")
        before = {node: copy_of(node.disk) for node in world.nodes}
        record, _ = await catalog.vdis.get("v.raw")
        for index in range(8):
            await change(cluster, "v.raw", index * OBJECT_SIZE, LATER)
        if is_frozen:
            await cluster.snapshot("v.raw", "t")
            await catalog.snapshots.delete("v.raw", "t", 0)
        await catalog.snapshots.delete("v.raw", "s", 0)
        await trio.sleep(6)
        group = cluster.router.map.group(map_object(record.map, 0))
        hosts = {cluster.router.map.nodes[n].address.partition(":")[0] for n in group.sync}
        stale, *late = (node for node in world.nodes if node.name in hosts)
        await end(world.nodes)
        stale.disk = before[stale]
        others = [node for node in world.nodes if node.name not in hosts]
        files = [Drive(node.disk).objects() for node in others]
        await start([stale, *others], 2 * ENOUGH_S)
        for node, had in zip(others, files, strict=True):
            # Joining the stale node, it quarantines what that one lacks.
            strays = len(Drive(node.disk).quarantined()) if late else 0
            assert len(had.difference(Drive(node.disk).objects())) == strays
        await start(late)

    tell(story, groups=4, as_it_is=True)


def test_each_map_object_judges_only_its_own_range():
    size = MAP_ENTRIES_PER_OBJECT
    orders = revived._orders(1, Indexes({0: 1}), {0: 7, 1: 0, 3: 9})
    assert [(o.start, o.end, o.below, o.live) for o in orders] == [
        (0, size, 7, [(0, 1)]),
        (3 * size, 4 * size, 9, []),
    ]


def test_a_slow_sweep_gives_way_to_reclaim_and_reaches_every_family():
    async def story(world, cluster):
        tried = []

        async def in_vain(self, roots, layers, epoch):
            tried.append((roots.family, await cluster.catalog.reclaim.all()))
            await trio.sleep(revived.SLICE_S + 1)

        with patch.object(revived.OutageSweep, "_sweep_family", in_vain):
            await start(await return_stale(world, await delete_some(world, cluster)))
            while len(tried) < 2:
                await trio.sleep(1)
        (first, _), (second, requests) = tried
        assert first != second
        assert not requests

    tell(story, groups=2, as_it_is=True)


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
