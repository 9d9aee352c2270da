"""Newer copies of late members: when drives are full, and when their restore is interrupted."""

from contextlib import suppress

import pytest
import trio

from e2e.soak import in_soak, slow
from fakes.drive import Drive
from sheepfs.admin.repair import cluster_check
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import is_map_object
from sim.directories import copy_of, roll_back
from sim.outages import LATER, NEW, OLD, WAIT_S, ZEROS, content, end, oldest, prepare, start
from sim.stories import MIB, change, tell
from storaged.replica.local import Local
from storaged.store.reserve import SpaceGuard
from storaged.store.rows import Write

pytestmark = slow

RESERVE = 1 << 30


@pytest.fixture(autouse=True)
def fixed_reserve(monkeypatch):
    """A simulated drive shrinks when it is filled, but its reserve must not."""
    real = SpaceGuard.__init__
    monkeypatch.setattr(SpaceGuard, "__init__", lambda s, d, _: real(s, d, RESERVE))


def first_blocks(node):
    with Drive(node.disk).view() as view:
        return list(view.blocks(oldest(node), range(2)))


def write_unflushed(node, data):
    version = Drive(node.disk).version(oid := oldest(node))
    Drive(node.disk).apply([Write(oid, 0, data, version, version + 1)])


@pytest.mark.parametrize("has_room", [False, pytest.param(True, marks=in_soak)])
def test_a_full_node_keeps_the_last_copy_of_a_flush_although_its_group_needs_it(has_room):
    """Of two last members, the first one back has lost its last flush and passes for current."""
    flushed = LATER * (1 if has_room else 1024)

    async def story(world, cluster):
        first, late, dead = await prepare(world, cluster)
        await end([dead])
        await change(cluster, "v.raw", 0, NEW * 1024)
        earlier = copy_of(first.disk)
        await change(cluster, "v.raw", 0, flushed)
        await end([first, late])
        roll_back(first.disk, oid := oldest(first), earlier)
        late.disk.fill(0)
        await start([first], 2 * WAIT_S)
        assert await content(cluster) == [NEW] * 3
        await start([late], WAIT_S)
        if not has_room:
            assert Drive(late.disk).read(oid) == LATER
            late.disk.fill(RESERVE // 2)
        await change(cluster, "v.raw", 4 * MIB, OLD)
        late.disk.fill(16 * RESERVE)
        assert await ClusterCheck(cluster).restore("quarantined") == [oid]
        assert await content(cluster) == [LATER, OLD, NEW]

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


@in_soak
@pytest.mark.parametrize("victims", [(0,), (1,), (0, 1)], ids=str)
@pytest.mark.parametrize("is_patched", [False, True])
def test_a_restore_can_be_repeated_after_daemons_died_in_it(victims, is_patched, monkeypatch):
    async def story(world, cluster):
        first, late = await prepare(world, cluster)
        await end(world.nodes)
        write_unflushed(late, ZEROS + LATER)  # The restore has to remove a block, too.
        await start([first], WAIT_S)
        assert await content(cluster) == [NEW] * 3
        await start([late])
        await world.wait_whole()
        real, halfway = Local.patch, trio.Event()

        async def hang(local, *arguments):
            is_victim = local.gate.node == victims[0] + 1
            if is_patched or not is_victim:
                await real(local, *arguments)
            if is_victim:
                await local.store.flush()
                halfway.set()
                await trio.sleep_forever()

        with monkeypatch.context() as patch:
            patch.setattr(Local, "patch", hang)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ClusterCheck(cluster).restore, "quarantined")
                await halfway.wait()
                nursery.cancel_scope.cancel()
            await end(dead := [world.nodes[n] for n in victims], "power")
        await start(dead, WAIT_S)
        await world.wait_whole()
        assert first_blocks(first) == first_blocks(late) in ([NEW, ZEROS], [ZEROS, LATER])
        assert await ClusterCheck(cluster).restore("quarantined") == [oldest(late)]
        assert first_blocks(first) == first_blocks(late) == [ZEROS, LATER]
        assert (await ClusterCheck(cluster).run()).clean

    tell(story, groups=1, nodes=2, as_it_is=True)
