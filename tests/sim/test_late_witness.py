"""Stories in which a node returns after its group has withheld an object."""

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from sheepfs.api.damage import list_damage
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.records import RecoveryRecord
from sim.directories import copy_of, put_file, remove_file
from sim.machine import HOST
from sim.test_crash_and_damage import (
    BLOCK,
    IDLE_S,
    content_after_start,
    listed,
    lose_logs,
    oldest_file,
    told,
)
from sim.test_peering import LATER, NEW, OLD, ZEROS, configure, end, start
from sim.test_stories import change
from storaged.replica.local import Local
from storaged.store import intent_format
from storaged.store.unlogged import LAYER_BLOCKS

pytestmark = slow


def first_block(node):
    with Drive(node.disk).view() as view:
        return view.places(min(view.oids()))[0]


async def go_on_without_the_last(world, cluster):
    configure(world, "recovery", RecoveryRecord(peer_wait_s=1, out_after_s=5))
    await start(world.nodes[:-1], 30)
    assert (await list_damage(cluster, deep=True)).files


async def after_its_return(world, cluster):
    """Return the causes of damage, and the content after one more crash."""
    await start(world.nodes[-1:])
    await world.wait_whole()
    causes = await listed(cluster)
    await end(world.nodes)
    return causes, await content_after_start(world, cluster)


@pytest.mark.parametrize(
    ("copies", "is_written"),
    [(2, False), (3, False), pytest.param(3, True, marks=pytest.mark.files_engine)],
)
def test_a_late_witness_ends_the_errors(copies, is_written):
    async def story(world, cluster):
        if is_written:
            await trio.sleep(IDLE_S)  # So the map is not withheld.
            await change(cluster, "v.raw", 8 * BLOCK, OLD * (LAYER_BLOCKS + 1))  # Not logged.
        spots = {node: first_block(node) for node in world.nodes if Drive(node.disk).has_segments}
        await lose_logs(world, copies - 1)
        for node in world.nodes[:-1]:
            for block in 0, 1:
                if Drive(node.disk).has_segments:
                    node.disk.replace_block(spots[node].path, spots[node].offset // BLOCK, NEW)
                else:
                    node.disk.replace_block(oldest_file(node), block, NEW)
        await go_on_without_the_last(world, cluster)
        if is_written:
            await change(cluster, "v.raw", 2 * BLOCK, LATER)
        flushed = [OLD, ZEROS, LATER if is_written else OLD, OLD, ZEROS]
        assert await after_its_return(world, cluster) == (set(), flushed)

    told(story, copies)


def test_a_late_witness_keeps_its_copy_while_the_member_has_no_room(monkeypatch):
    patch = Local.patch

    async def story(world, cluster):
        async def refuse(local, *arguments, **options):
            if HOST.get().name == world.nodes[0].name:
                raise NoSpaceError("the disk is full")
            await patch(local, *arguments, **options)

        await lose_logs(world, 1)
        await go_on_without_the_last(world, cluster)
        with monkeypatch.context() as full:
            full.setattr(Local, "patch", refuse)
            await start(world.nodes[-1:], 10)
        await world.wait_whole()
        assert not await listed(cluster)

    told(story, 2)


@pytest.mark.parametrize("loss", ["both logs", "log and file", "file and directory"])
@pytest.mark.files_engine
def test_a_node_that_may_have_lost_the_same_flush_is_no_witness(loss):
    async def story(world, cluster):
        late = world.nodes[1]
        await end(world.nodes, "stop")
        before = {node: copy_of(node.disk) for node in world.nodes}
        await start(world.nodes)
        await change(cluster, "v.raw", 0, NEW)
        await end(world.nodes, "stop")
        if "log" in loss:
            await start(world.nodes)
            await change(cluster, "v.raw", 0, LATER)
            await change(cluster, "v.raw", 0, NEW)
            await lose_logs(world, 2 if loss == "both logs" else 1)
        for node, disk in before.items():
            put_file(node.disk, oldest_file(node), disk)
        if loss == "file and directory":
            late.disk = before[late]
        await go_on_without_the_last(world, cluster)
        assert await after_its_return(world, cluster) == ({"outdated"}, [None] * 5)

    told(story, 2)


@pytest.mark.parametrize("left_in", ["its own crash", "an earlier outage"])
@pytest.mark.files_engine
def test_a_node_that_missed_the_lost_flush_is_no_witness(left_in):
    async def story(world, cluster):
        configure(world, "recovery", RecoveryRecord(peer_wait_s=1, out_after_s=5))
        others = world.nodes[:2]
        restarted = others if left_in == "an earlier outage" else []
        await end([*restarted, world.nodes[2]])
        await start(restarted, 30)
        before = {node: copy_of(node.disk) for node in others}
        await change(cluster, "v.raw", 0, NEW)
        await end(others)
        for node, disk in before.items():
            put_file(node.disk, oldest_file(node), disk)
            remove_file(node.disk, intent_format.NAME)
        await go_on_without_the_last(world, cluster)
        assert await after_its_return(world, cluster) == ({"outdated"}, [None] * 5)

    told(story, 3)
