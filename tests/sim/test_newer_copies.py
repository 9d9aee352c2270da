"""Newer copies of late members: when drives are full, and when their restore is interrupted."""

from contextlib import suppress

import pytest
import trio

from e2e.soak import in_soak, slow
from fakes.drive import Drive
from sheepfs.api.analysis import cluster_check
from sheepfs.api.analysis.cluster_check import ClusterCheck
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import is_map_object
from sim.directories import roll_back
from sim.outages import LATER, NEW, OLD, WAIT_S, ZEROS, content, end, oldest, prepare, start
from sim.stories import MIB, change, tell
from storaged.store.reserve import SpaceGuard
from storaged.store.rows import Write

pytestmark = slow

RESERVE = 1 << 30


@pytest.fixture(autouse=True)
def fixed_reserve(monkeypatch):
    """A simulated drive shrinks when it is filled, but its reserve must not."""
    real = SpaceGuard.__init__
    monkeypatch.setattr(SpaceGuard, "__init__", lambda s, d, _: real(s, d, RESERVE))


def write_unflushed(node, data):
    version = Drive(node.disk).version(oid := oldest(node))
    Drive(node.disk).apply([Write(oid, 0, data, version, version + 1)])


@pytest.mark.parametrize("left", [0, pytest.param(RESERVE * 3 // 4, marks=in_soak)])
def test_a_full_node_gives_up_its_newer_copy_if_the_group_needs_it(left):
    async def story(world, cluster):
        first, second, late = await prepare(world, cluster)
        await end(world.nodes)
        write_unflushed(late, LATER)
        for node in world.nodes:
            node.disk.fill(left)
        await start([first, second], 2 * WAIT_S)
        assert await content(cluster) == [NEW] * 3
        await start([late], WAIT_S)
        assert Drive(late.disk).read(oldest(late)) == LATER, "two copies take writes"
        await end([second])
        await change(cluster, "v.raw", 4 * MIB, OLD)
        assert await content(cluster) == [NEW, OLD, NEW]
        assert Drive(late.disk).read(oldest(late)) == NEW
        assert bool(Drive(late.disk).quarantined()) == bool(left)

    tell(story, groups=1, as_it_is=True)


@in_soak
@pytest.mark.parametrize("blocks", [(0, 32, 32), (0, 32, 0), (32, 0, 0)], ids=str)
def test_a_full_cluster_with_unequal_copies_overwrites_and_deletes_after_a_blackout(blocks):
    async def story(world, cluster):
        await prepare(world, cluster)
        kept = Drive(world.nodes[0].disk).objects()
        await cluster.catalog.vdis.create("hog.raw", 16 * MIB, 3)
        await change(cluster, "hog.raw", 0, OLD * 1024)
        await end(world.nodes)
        for node, unflushed in zip(world.nodes, blocks, strict=True):
            if unflushed:
                write_unflushed(node, LATER * unflushed)
            node.disk.fill(0)
        await start(world.nodes[:1], 7)
        await start(world.nodes[1:], 2 * WAIT_S)
        assert (await content(cluster))[1:] == [NEW, NEW]
        await change(cluster, "v.raw", 0, OLD)
        await cluster.catalog.vdis.delete("hog.raw", keep_s=0)
        while Drive(world.nodes[0].disk).objects() != kept:
            await trio.sleep(5)
        assert await content(cluster) == [OLD, NEW, NEW]

    tell(story, groups=1, as_it_is=True)


async def crash_with_unequal_maps(world, cluster):
    """Both nodes have flushed the third object, but only the late one has the map that names it."""
    first, late = before = await prepare(world, cluster)
    await end(world.nodes)
    (map_object,) = filter(is_map_object, Drive(first.disk).objects())
    roll_back(first.disk, map_object, before[first])
    return first, late, max(Drive(first.disk).objects() - {map_object})


@pytest.mark.parametrize(
    "data", ["deleted", *(pytest.param(each, marks=in_soak) for each in ("quarantined", "present"))]
)
def test_an_interrupted_restore_leaves_no_map_without_its_data(data, monkeypatch):
    async def story(world, cluster):
        first, late, third = await crash_with_unequal_maps(world, cluster)
        if data == "quarantined":
            Drive(first.disk).lose(third)
        await start([first], WAIT_S)
        assert await content(cluster) == [NEW, NEW, ZEROS]
        await start([late])
        await world.wait_whole()
        if data == "deleted":
            await cluster.sweep((await cluster.lookup("v.raw")).id)
        restore = cluster_check.restore

        async def restore_one_and_die(*arguments):
            await restore(*arguments)
            raise InterruptedError

        for _ in range(2):
            with monkeypatch.context() as patch, suppress(InterruptedError):
                patch.setattr(cluster_check, "restore", restore_one_and_die)
                await ClusterCheck(cluster).restore("quarantined")
            assert not (await ClusterCheck(cluster).run()).dangling
        restored = await ClusterCheck(cluster).restore("quarantined")
        assert list(map(is_map_object, restored)) == ([] if data == "deleted" else [True])
        assert await content(cluster) == [NEW, NEW, ZEROS if data == "deleted" else NEW]
        assert (await ClusterCheck(cluster).run()).clean

    tell(story, groups=1, nodes=2, as_it_is=True)


@in_soak
def test_a_restore_that_finds_no_room_leaves_the_current_map():
    async def story(world, cluster):
        first, late, _ = await crash_with_unequal_maps(world, cluster)
        await start([first], WAIT_S)
        assert await content(cluster) == [NEW, NEW, ZEROS]
        await start([late])
        await world.wait_whole()
        for node in world.nodes:
            node.disk.fill(0)
        with pytest.raises(NoSpaceError):
            await ClusterCheck(cluster).restore("quarantined")
        findings = await ClusterCheck(cluster).run()
        assert findings.dangling == findings.missing == {}
        for node in world.nodes:
            node.disk.fill(16 * RESERVE)
        await ClusterCheck(cluster).restore("quarantined")
        assert await content(cluster) == [NEW] * 3

    tell(story, groups=1, nodes=2, as_it_is=True)
