"""Stories in which segment stores lose their logs or their segments."""

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from sheepfs.admin.repair.damage import accept_outdated
from sim.directories import remove_file
from sim.lost_logs import BLOCK, IDLE_S, content_after_start, listed, told
from sim.outages import LATER, NEW, OLD, ZEROS, assert_waits, end, oldest, start
from sim.stories import change
from storaged.store import superblock

pytestmark = slow
FLUSHED = [NEW, NEW, OLD, OLD, ZEROS]


async def lose_a_flush(world, cluster, count):
    """Lose the logs of some nodes, with an overwrite that is in place and a first write."""
    await trio.sleep(IDLE_S)
    await change(cluster, "v.raw", 0, NEW + NEW)
    await trio.sleep(1)
    await end(world.nodes)
    for node in world.nodes[:count]:
        remove_file(node.disk, "log")


@pytest.mark.parametrize("copies", [1, 2])
def test_after_a_loss_of_all_logs_nothing_is_read_until_it_is_accepted(copies):
    async def story(world, cluster):
        await lose_a_flush(world, cluster, copies)
        await start(world.nodes)
        await end(world.nodes)
        await start(world.nodes)
        await assert_waits(cluster, "(behind)")
        assert await listed(cluster) == {"outdated"}
        await accept_outdated(cluster)
        await change(cluster, "v.raw", 2 * BLOCK, LATER)
        await end(world.nodes)
        assert await content_after_start(world, cluster) == [None, ZEROS, LATER, OLD, ZEROS]
        assert await listed(cluster) == {"corrupt"}
        await change(cluster, "v.raw", 0, NEW)
        assert not await listed(cluster)
        assert not any(superblock.read(node.disk).lost for node in world.nodes)

    told(story, copies)


@pytest.mark.parametrize("copies", [2, 3])
def test_a_late_peer_makes_up_for_lost_logs(copies):
    async def story(world, cluster):
        await lose_a_flush(world, cluster, copies - 1)
        await start(world.nodes[:-1], 70)
        await end(world.nodes[:-1])
        assert await content_after_start(world, cluster) == FLUSHED
        assert not await listed(cluster)

    told(story, copies)


@pytest.mark.parametrize("victim", [0, 1])
def test_a_lost_segment_is_repaired_without_a_read_or_a_scrub(victim):
    async def story(world, cluster):
        node = world.nodes[victim]
        await end(world.nodes, "stop")
        remove_file(node.disk, "segments/0")
        await start(world.nodes, IDLE_S)
        await world.wait_whole()
        with trio.fail_after(IDLE_S):
            while superblock.read(node.disk).lost:
                await trio.sleep(0.5)
        await end(world.nodes, "stop")
        with Drive(node.disk).view() as view:
            assert list(view.blocks(oldest(node), range(1))) == [OLD]

    told(story, 2)


def test_a_node_that_was_voted_out_makes_up_for_a_lost_segment():
    async def story(world, cluster):
        await change(cluster, "v.raw", 0, NEW + NEW)
        await end(world.nodes[1:], "stop")
        await trio.sleep(IDLE_S)
        await end(world.nodes[:1], "stop")
        remove_file(world.nodes[0].disk, "segments/0")
        assert await content_after_start(world, cluster) == FLUSHED
        assert not await listed(cluster)

    told(story, 2)
