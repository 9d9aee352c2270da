"""After a holder's crash, replicas are compared in batches, and no difference escapes."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest

from e2e.soak import slow
from fakes.static_cluster import PG_COUNT, counted, static_cluster
from fakes.static_mount import LAYER, StaticMount, StaticRecord
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object
from sheepfs.core.wire import MOST_STAT_IDS, STAT_ID, Op
from sheepfs.volume import crash_resync

pytestmark = slow
OIDS = [data_object(LAYER, index) for index in range(24)]
OLD, NEW = b"a" * BLOCK_SIZE, b"b" * BLOCK_SIZE


@asynccontextmanager
async def crashed(path):
    """Yield a cluster whose disk's holder has died, and the next mount."""
    async with static_cluster(path) as (cluster, _):
        etcd = StaticRecord()
        dead, heir = StaticMount(cluster, etcd), StaticMount(cluster, etcd)
        await dead.start()
        for index in range(len(OIDS)):
            await dead.write(index * OBJECT_SIZE, OLD)
        await dead.flush()
        await dead.end()
        await heir.start()
        yield cluster, heir


async def resync(mount):
    await mount.volume.attach()
    await mount.held.crash_resync.ended.wait()
    assert mount.held.replicator.is_resynced


async def test_equal_replicas_cost_each_member_one_request_for_each_group(tmp_path):
    async with crashed(tmp_path) as (cluster, heir):
        stats, lists = counted(cluster, Op.STAT), counted(cluster, Op.LIST)
        await resync(heir)
        # The map and the last object are read, and so opened singly.
        assert stats.count(1) <= PG_COUNT + 2
        assert not lists


@pytest.mark.parametrize("has_old_node", [False, True])
async def test_each_kind_of_difference_within_a_batch_is_repaired(
    tmp_path, monkeypatch, has_old_node
):
    monkeypatch.setattr(crash_resync, "MOST_STAT_IDS", 4)
    async with crashed(tmp_path) as (cluster, heir):
        node, (newer, absent, converted) = cluster.nodes[2], OIDS[9:12]
        node.probe.write(newer, 0, NEW, node.store.get(newer).version + 1)
        node.probe.delete(absent)
        node.probe.set_lineage(converted, 7)
        if has_old_node:
            monkeypatch.setattr(node.replica.comparing, "_versions", lambda header, ids: b"")
        await resync(heir)
        for each in cluster.nodes.values():
            assert [each.probe.read(newer), each.probe.read(absent)] == [NEW, OLD]
            assert each.store.get(converted).lineage == 0


async def test_a_batch_proves_only_what_single_requests_would(tmp_path):
    async with crashed(tmp_path) as (cluster, heir):
        await resync(heir)
        resyncer, place = heir.held.replicator.resyncer, cluster.map.place
        held, *rest = [oid for oid in OIDS if place(oid) != place(OIDS[0])]
        gate = cluster.nodes[1].replica.gate
        gate.set_map(gate.map)
        gate.peering.add(place(OIDS[0]))
        cluster.nodes[3].replica.requests.hold(held)
        resyncer.flushes_first, resyncer._flushed = True, {}
        flushes = counted(cluster, Op.FLUSH)
        assert sorted(await resyncer.find_equal(OIDS)) == rest
        assert set(flushes) == {1, 2, 3}
        for ids in b"odd", STAT_ID.pack(held) * (MOST_STAT_IDS + 1):
            with pytest.raises(SheepError, match="object ids"):
                await heir.router.link(1).call(Op.STAT, ids)
        cluster.nodes[2].stop()
        await cluster.nodes[2].ended()
        assert not await resyncer.find_equal(OIDS)
