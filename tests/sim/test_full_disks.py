"""Full is a state that a cluster can leave, also after a crash of all its nodes (I14)."""

import errno

import pytest
import trio

from e2e.soak import slow
from sheepfs.runtime.callbacks import completion, read_bytes
from sim.stories import MIB, change, tell, write
from sim.world import down
from storaged.leader.relief import Relief
from storaged.store import superblock
from storaged.store.reserve import SpaceGuard

pytestmark = slow


RESERVE = 1 << 30
BLOCK = 4096


async def two_disks(cluster):
    for name in "kept.raw", "hog.raw":
        await cluster.catalog.vdis.create(name, 16 * MIB, 3)
    await change(cluster, "kept.raw", 0, b"k" * BLOCK)
    await change(cluster, "hog.raw", 0, b"h" * MIB)


async def crash(world, left_bytes):
    """Kill all nodes; their drives have so much room when they start again."""
    with down(*world.nodes):
        for node in world.nodes:
            await node.kill(power=False)
            node.disk.fill(left_bytes)
        await trio.sleep(10)
    await trio.sleep(10)


async def first_block(cluster, name):
    async with cluster.opened((await cluster.lookup(name)).id) as volume:
        return await read_bytes(volume, 0, BLOCK)


async def discard(cluster):
    async with cluster.opened((await cluster.lookup("hog.raw")).id) as volume:
        await volume.attach()
        await volume.punch(0, MIB)
        await completion(volume.flush)


async def delete(cluster):
    await cluster.catalog.vdis.delete("hog.raw", keep_s=0)


@pytest.fixture(autouse=True)
def large_reserve(monkeypatch):
    """A drive shrinks when it is filled; its reserve must not."""
    real = SpaceGuard.__init__
    monkeypatch.setattr(SpaceGuard, "__init__", lambda s, d, _: real(s, d, RESERVE))


@pytest.mark.parametrize("free", [discard, delete])
def test_a_cluster_without_a_free_byte_resyncs_and_frees_space(free):
    async def story(world, cluster):
        await two_disks(cluster)
        await crash(world, 0)
        await world.wait_whole()
        for node in world.nodes:
            node.disk.fill(0)
        await change(cluster, "kept.raw", 0, b"n" * BLOCK)
        await free(cluster)
        while any(node.disk.space().free < MIB // 2 for node in world.nodes):
            await trio.sleep(1)
        assert await first_block(cluster, "kept.raw") == b"n" * BLOCK

    tell(story, groups=2)


def test_without_a_free_byte_a_discard_after_a_snapshot_is_flushed():
    async def story(world, cluster):
        await two_disks(cluster)
        await cluster.snapshot((await cluster.lookup("hog.raw")).id, "s")
        await crash(world, 0)
        await world.wait_whole()
        for node in world.nodes:
            node.disk.fill(0)
        await discard(cluster)
        assert await first_block(cluster, "hog.raw") == bytes(BLOCK)
        assert await first_block(cluster, "hog@s.raw") == b"h" * BLOCK

    tell(story, groups=2)


def test_without_a_free_byte_a_template_gives_up_what_its_clone_has_replaced():
    async def story(world, cluster):
        await two_disks(cluster)
        await cluster.clone((await cluster.lookup("hog.raw")).id, "clone.raw")
        await change(cluster, "clone.raw", BLOCK, b"c" * MIB)
        for node in world.nodes:
            node.disk.fill(0)
        await delete(cluster)
        while any(node.disk.space().free < MIB // 2 for node in world.nodes):
            await trio.sleep(1)
        assert await first_block(cluster, "clone.raw") == b"h" * BLOCK

    tell(story, groups=2)


def test_a_group_that_takes_no_writes_borrows_from_the_reserve():
    async def story(world, cluster):
        await two_disks(cluster)
        behind, gone, _ = world.nodes
        with down(behind):
            await behind.kill(power=False)
            await change(cluster, "hog.raw", MIB, b"h" * BLOCK)
            await change(cluster, "hog.raw", 4 * MIB, b"h" * BLOCK)
            behind.disk.fill(RESERVE // 2)
        await trio.sleep(20)
        assert not world.is_whole(), "a third copy is no reason to borrow"
        with down(gone):
            await gone.kill(power=False)
            await discard(cluster)

    tell(story, groups=1, as_it_is=True)


def test_a_node_that_was_left_out_as_full_joins_a_group_that_needs_it(monkeypatch):
    async def story(world, cluster):
        def look(self, found, *_):
            return {} if found.nodes[full].is_full else {full: {"is_full": True}}

        async def until_it_is(role):
            with trio.move_on_after(15):
                while full not in getattr(world.map().pools[3][0], role):
                    await trio.sleep(0.5)
            assert full in getattr(world.map().pools[3][0], role), role

        await two_disks(cluster)
        full = superblock.read(world.nodes[0].disk).node
        monkeypatch.setattr(Relief, "look", look)
        await until_it_is("joining")
        with down(gone := world.nodes[1]):
            await gone.kill(power=False)
            await until_it_is("sync")
            await discard(cluster)
        await until_it_is("joining")

    tell(story, groups=1, as_it_is=True)


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
def test_a_sync_without_room_ends_the_run_but_not_the_daemon(number):
    async def story(world, cluster):
        await two_disks(cluster)
        node, runs = world.nodes[2], {n.incarnation for n in world.map().nodes.values()}
        process = node.process
        async with cluster.opened((await cluster.lookup("kept.raw")).id) as volume:
            await volume.attach()
            # The attach makes the node sync its note on etcd, which would use up the fault.
            # So would the probe of its drive if it came at this very moment.
            await trio.sleep(20.5)
            # Before the write, which a checkpoint may make durable before the flush comes.
            process.fail_next["fdatasync"] = number
            await write(volume, 0, b"n" * BLOCK)
            await completion(volume.flush)
        while runs == {n.incarnation for n in world.map().nodes.values()}:
            await trio.sleep(1)
        await world.wait_whole()
        assert process.alive
        with down(*world.nodes[:2]):
            for other in world.nodes[:2]:
                await other.kill(power=True)
            assert await first_block(cluster, "kept.raw") == b"n" * BLOCK

    tell(story, groups=2)


def test_a_daemon_that_cannot_start_without_room_waits_for_it():
    async def story(world, cluster):
        await two_disks(cluster)
        node = world.nodes[2]
        await node.kill(power=False)
        node.disk.faults["pwrite"] = errno.ENOSPC
        await trio.sleep(10)
        process = node.process
        await trio.sleep(20)
        assert not world.is_whole()
        node.disk.faults.clear()
        await world.wait_whole()
        assert process.alive

    tell(story, groups=2)
