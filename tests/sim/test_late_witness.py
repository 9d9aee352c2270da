"""Stories in which a node returns after its group has withheld an object."""

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from sheepfs.api.damage import list_damage
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.records import RecoveryRecord
from sim.directories import copy_of, put_file, remove_file
from sim.lost_logs import (
    BLOCK,
    IDLE_S,
    content_after_start,
    listed,
    lose_logs,
    told,
)
from sim.machine import HOST
from sim.outages import LATER, NEW, OLD, ZEROS, configure, end, start
from sim.stories import change
from storaged.replica.local import Local
from storaged.scrub.selfcheck import AGAIN_S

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
    await trio.sleep(AGAIN_S)  # Then the record of a block that was also damaged is examined.
    causes = await listed(cluster)
    await end(world.nodes)
    return causes, await content_after_start(world, cluster)


@pytest.mark.parametrize(("copies", "is_written"), [(2, False), (3, False), (3, True)])
def test_a_late_witness_ends_the_errors(copies, is_written, request):
    if is_written:
        request.getfixturevalue("current_maps")

    async def story(world, cluster):
        spots = {node: first_block(node) for node in world.nodes}
        await lose_logs(world, copies - 1)
        for node in world.nodes[:-1]:
            node.disk.replace_block(spots[node].path, spots[node].offset // BLOCK, NEW)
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


@pytest.mark.parametrize("loss", ["missing", "stale"])
@pytest.mark.usefixtures("current_maps")
def test_a_node_that_may_have_lost_the_same_flush_is_no_witness(loss):
    async def story(world, cluster):
        first, late = world.nodes
        await trio.sleep(IDLE_S)
        before = copy_of(late.disk)
        await change(cluster, "v.raw", 0, NEW)
        await trio.sleep(1)
        await end(world.nodes)
        remove_file(first.disk, "log")
        if loss == "missing":
            remove_file(late.disk, "log")
        else:
            put_file(late.disk, "log", before)
        await go_on_without_the_last(world, cluster)
        assert await after_its_return(world, cluster) == ({"outdated", "corrupt"}, [None] * 5)

    told(story, 2)


@pytest.mark.parametrize("left_in", ["its own crash", "an earlier outage"])
@pytest.mark.usefixtures("current_maps")
def test_a_node_that_missed_the_lost_flush_is_no_witness(left_in):
    async def story(world, cluster):
        configure(world, "recovery", RecoveryRecord(peer_wait_s=1, out_after_s=5))
        others = world.nodes[:2]
        restarted = others if left_in == "an earlier outage" else []
        await end([*restarted, world.nodes[2]])
        await start(restarted, 30)
        await change(cluster, "v.raw", 0, NEW)
        await end(others)
        for node in others:
            remove_file(node.disk, "log")
        await go_on_without_the_last(world, cluster)
        assert await after_its_return(world, cluster) == ({"outdated"}, [None] * 5)

    told(story, 3)
