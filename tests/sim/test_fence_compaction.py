"""Nodes forget the tokens of deleted disks, and still refuse their former holders."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from e2e.soak import slow
from sheepfs.admin.base.client import Client
from sheepfs.admin.repair import losses
from sheepfs.cluster.connecting import join
from sheepfs.cluster.snapshots import Snapshots
from sheepfs.core.clustermap import Node, NodeState
from sheepfs.core.errors import FencedError, UsageError, WrongClusterError
from sheepfs.core.fence_table import FenceTable
from sheepfs.core.geometry import data_object, pg_of
from sheepfs.core.kv import Delete, Transaction
from sheepfs.core.wire import Op
from sheepfs.metadata.transfer import export_metadata
from sheepfs.net.link import Link
from sheepfs.net.object_lists import learn_fences
from sheepfs.recovery.hold import release
from sheepfs.recovery.procedure import import_metadata
from sheepfs.runtime.callbacks import read_bytes
from sim.sick_nodes import until
from sim.stories import MIB, change, tell, write
from sim.world import CLUSTER, down
from storaged.space import fence_compaction
from storaged.store import superblock

pytestmark = slow


@pytest.fixture(autouse=True)
def _compact_each_second(monkeypatch):
    monkeypatch.setattr(fence_compaction, "LOOK_EVERY_S", 1)
    monkeypatch.setattr(fence_compaction, "SLACK", -1000)


async def used(cluster, name):
    """Create a disk and write to it; return its record and the writer's token."""
    record = await cluster.catalog.vdis.create(name, MIB, 3)
    async with cluster.opened(record.id) as volume:
        await write(volume, 0, b"a")
        return record, volume.attached.attachment.token


async def churn(cluster):
    for _ in range(2):
        await used(cluster, "temporary")
        await cluster.catalog.vdis.delete("temporary", 0)
    await trio.sleep(3)


async def table_of(cluster, node):
    table = FenceTable()
    await learn_fences(cluster.router.link(node), 0, table, table.learn)
    return table


async def assert_refused(cluster, record, token):
    """The former holder wakes up, gets the newest map, and writes to each node."""
    router, oid = cluster.router, data_object(record.layer, 0)
    await router.refresh()
    await router.wait_links(10)
    place = {"pool": 3, "pg": pg_of(oid, len(router.map.pools[3])), "oid": oid}
    for node in router.map.nodes:
        assert record.id not in (await table_of(cluster, node)).tokens
        with pytest.raises(FencedError):
            await router.link(node).call(
                Op.WRITE, b"x", vdi=record.id, token=token, epoch=router.map.epoch, **place
            )


def test_a_node_that_was_away_refuses_a_holder_whose_token_is_forgotten():
    async def story(world, cluster):
        await churn(cluster)
        live, _ = await used(cluster, "live")
        async with cluster.opened(live.id) as volume:
            await volume.attach()
            record, token = await used(cluster, "old")
            with down(away := world.nodes[2]):
                await away.kill(power=True)
                await change(cluster, "old", 0, b"b")
                await cluster.catalog.vdis.delete("old")
                await churn(cluster)
                assert world.state_of(away.name) is NodeState.DOWN
            await world.wait_whole()
            await assert_refused(cluster, record, token)
            assert len((await table_of(cluster, 1)).tokens) == 3
            await write(volume, 0, b"c")
        async with cluster.opened(record.id, again=True) as in_the_trash:
            assert await read_bytes(in_the_trash, 0, 1) == b"b"
        await cluster.catalog.trash.restore(record.id)
        cluster.names_changed()
        await change(cluster, "old", 0, b"d")

    tell(story, groups=2, as_it_is=True)


def test_after_a_power_cut_and_restored_metadata_only_new_writers_pass(monkeypatch):
    async def story(world, cluster):
        host, copy_map = world.network.hosts["mount"], Snapshots._copy_map
        record, token = await used(cluster, "old")
        export = await export_metadata(world.etcd_client(host), world.keys, 0.0)
        await cluster.snapshot(record.id, "keeps-the-data")
        await cluster.catalog.vdis.delete("old", with_snapshots=True)
        await churn(cluster)
        await cluster.close()
        with down(*world.nodes):
            for node in world.nodes:
                await node.kill(power=True)
            world.etcd.commit(Transaction([], [Delete(key) for key in list(world.etcd.keys)]))
            await import_metadata(world.etcd_client(host), world.keys, export, 0.0, lambda _: None)
        await trio.sleep(10)
        await world.wait_whole()
        await release(world.etcd_client(host), world.keys)

        async def copy_after_a_compaction(*arguments):
            await churn(later)
            await copy_map(*arguments)

        async with join(world.etcd_client(host), CLUSTER, "later", network=host) as later:
            await assert_refused(later, record, token)
            async with later.opened(record.id) as volume:
                await volume.attach()
                await churn(later)
                await write(volume, 0, b"b")
            await later.snapshot(record.id, "s")
            monkeypatch.setattr(Snapshots, "_copy_map", copy_after_a_compaction)
            await later.clone((await later.lookup("old@s")).id, "clone")
            await later.close()

    tell(story, groups=2, as_it_is=True)


def test_an_accepted_loss_passes_ranges_on():
    async def story(world, cluster):
        first, _ = await used(cluster, "first")
        last, token = await used(cluster, "last")
        span = last.id - first.id
        await cluster.router.link(1).call(Op.FENCE, vdi=last.id, span=span, token=token + 1)
        survivors = [SimpleNamespace(node=node) for node in (2, 3)]
        await losses._fence(Client.over(cluster).session, cluster, survivors)
        await assert_refused(cluster, first, token)

    tell(story, groups=2, as_it_is=True)


def test_a_daemon_that_would_ignore_ranges_never_gets_one(monkeypatch):
    supports = Node.supports

    def as_in_64228979(node, feature):
        older = replace(node, features="classes packs cold-delete standby scale")
        return supports(older if node.id == 3 else node, feature)

    async def story(world, cluster):
        with monkeypatch.context() as patch:
            patch.setattr(Node, "supports", as_in_64228979)
            await churn(cluster)
            assert len(await cluster.router.link(1).call_json(Op.LIST)) == 2
            assert superblock.read(world.nodes[0].disk).format <= 9
        await trio.sleep(3)
        with pytest.raises(UsageError, match="upgrade"):
            await cluster.router.link(1).call_json(Op.LIST)
        monkeypatch.setattr(superblock, "_NEWEST", 9)
        with pytest.raises(WrongClusterError, match="format 10"):
            superblock.read(world.nodes[0].disk)

    tell(story, groups=2, as_it_is=True)


def test_a_daemon_that_would_ignore_ranges_joins_and_learns_each_id(monkeypatch):
    call_json = Link.call_json

    async def as_in_64228979(link, op, *arguments, **fields):
        if op is Op.LIST:
            fields.pop("offset", None)
        return await call_json(link, op, *arguments, **fields)

    async def story(world, cluster):
        await used(cluster, "live")
        with down(older := world.nodes[2]):
            await older.kill(power=True)
            record, token = await used(cluster, "old")
            await cluster.catalog.vdis.delete("old")
            await churn(cluster)
            monkeypatch.setattr(fence_compaction, "SLACK", 1000)
            monkeypatch.setattr(Link, "call_json", as_in_64228979)
        await until(lambda: world.state_of(older.name) is not NodeState.DOWN, 20)
        await change(cluster, "live", 0, b"b")
        await world.wait_whole()
        assert not superblock.read(older.disk).has_fence_ranges
        await cluster.router.wait_links(10)
        for node in cluster.router.map.nodes:
            assert dict((await table_of(cluster, node)).tokens)[record.id] > token

    tell(story, groups=2, as_it_is=True)
