"""Stories in which all nodes crash, and the first one back has damage too."""

from __future__ import annotations

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.drive import Drive
from sheepfs.admin.backup.targets import restoring, sending
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.base.client import Client
from sheepfs.admin.repair.damage import accept_outdated
from sim.directories import copy_of, put_file, remove_file
from sim.lost_logs import BLOCK, IDLE_S, content_after_start, listed, lose_logs, told
from sim.outages import LATER, NEW, OLD, ZEROS, assert_waits, end, oldest, start
from sim.stories import MIB, change
from unit.sheepfs.admin.backup.targets.in_memory import MemoryStore

pytestmark = slow
SEGMENT = "segments/0"


@pytest.mark.parametrize("copies", [2, 3])
def test_a_stale_segment_with_a_current_log_does_not_win(copies):
    async def story(world, cluster):
        first = world.nodes[0]
        await trio.sleep(IDLE_S)
        before = copy_of(first.disk)
        await change(cluster, "v.raw", 0, NEW + NEW + ZEROS)
        await trio.sleep(IDLE_S)
        await change(cluster, "v.raw", 3 * BLOCK, LATER)
        await end(world.nodes)
        put_file(first.disk, SEGMENT, before)
        assert await content_after_start(world, cluster) == [NEW, NEW, ZEROS, LATER, ZEROS]

    told(story, copies)


def lose_write(node, before):
    """Give the place of the disk's first block what it had on an earlier disk."""
    path, offset = Drive(node.disk).spots(oldest(node))[0]
    node.disk.replace_block(path, offset // BLOCK, Drive(before).read(oldest(node)))


@gate_cases("stale-2-2", "missing-2-1")
@pytest.mark.parametrize(("copies", "hit"), [(1, 1), (2, 1), (2, 2)])
@pytest.mark.parametrize("loss", ["stale", "missing"])
def test_after_lost_flushes_that_no_node_has_a_group_waits_until_that_is_accepted(
    loss, copies, hit
):
    async def story(world, cluster):
        await trio.sleep(IDLE_S)
        before = {node: copy_of(node.disk) for node in world.nodes[:hit]}
        await change(cluster, "v.raw", BLOCK, NEW)
        await trio.sleep(1)
        await end(world.nodes)
        for node, disk in before.items():
            if loss == "missing":
                remove_file(node.disk, "log")
            else:
                put_file(node.disk, "log", disk)
        if hit == copies:
            await start(world.nodes)
            await assert_waits(cluster, "(behind)")
            assert await listed(cluster) == {"outdated"}
            await accept_outdated(cluster)
            await end(world.nodes)
        found = await content_after_start(world, cluster)
        assert found[:3] == [OLD, ZEROS if hit == copies else NEW, OLD]
        assert not await listed(cluster)

    told(story, copies)


def test_a_crash_does_not_make_an_heir_accept_a_stale_base():
    async def story(world, cluster):
        (node,) = world.nodes
        await trio.sleep(IDLE_S)
        before = copy_of(node.disk)
        await change(cluster, "v.raw", 0, NEW)
        await cluster.snapshot((await cluster.lookup("v.raw")).id, "s")
        await trio.sleep(IDLE_S)
        await change(cluster, "v.raw", 2 * BLOCK, LATER)
        await end([node])
        lose_write(node, before)
        assert await content_after_start(world, cluster) == [None, ZEROS, LATER, OLD, ZEROS]

    told(story, 1)


@pytest.mark.parametrize("copies", [1, 2])
def test_a_restore_replaces_outdated_data(copies):
    async def story(world, cluster):
        client = Client.over(cluster, await cluster.catalog.config())
        await (repository := Repository(MemoryStore(), Key.generate())).create()
        await cluster.snapshot((await cluster.lookup("v.raw")).id, "s")
        done = await sending.back_up(client, repository, "v@s.raw")
        await change(cluster, "v.raw", 0, NEW)
        await lose_logs(world, copies)
        await start(world.nodes)
        assert await listed(cluster) == {"outdated"}
        await accept_outdated(cluster)
        await restoring.update(client, repository, done.point, overwrite=True)
        await end(world.nodes)
        assert await content_after_start(world, cluster) == [OLD, ZEROS, OLD, OLD, ZEROS]

    told(story, copies)


@pytest.mark.parametrize("copies", [1, 2])
def test_rot_in_all_copies_of_an_idle_object_stays_an_error(copies):
    async def story(world, cluster):
        for _ in range(IDLE_S):
            await trio.sleep(1)
            await change(cluster, "v.raw", 4 * MIB, NEW)
        await end(world.nodes)
        for offset, node in enumerate(world.nodes):
            for path, start_at in Drive(node.disk).spots(oldest(node)):
                node.disk.rot(path, start_at + offset)
        assert await content_after_start(world, cluster) == [None, ZEROS, OLD, OLD, ZEROS]

    told(story, copies)


@pytest.mark.parametrize(("copies", "is_deleted"), [(1, False), (1, True), (2, False)])
def test_rot_in_what_an_heir_inherits_is_not_accepted(copies, is_deleted):

    async def story(world, cluster):
        await cluster.snapshot((await cluster.lookup("v.raw")).id, "s")
        await change(cluster, "v.raw", 2 * BLOCK, NEW)
        first = world.nodes[0]
        if is_deleted:
            await end([first], "stop")
            Drive(first.disk).lose(oldest(first))
            await start([first])
        await trio.sleep(IDLE_S)
        await change(cluster, "v.raw", 3 * BLOCK, LATER)
        await end(world.nodes)
        Drive(first.disk).rot(oldest(first), 0)
        rotten = OLD if copies > 1 else None
        assert await content_after_start(world, cluster) == [rotten, ZEROS, NEW, LATER, ZEROS]

    told(story, copies)


@pytest.mark.parametrize(("copies", "hit"), [(1, 1), (2, 1), (2, 2)])
def test_rot_in_a_logged_block_does_not_bring_back_older_data(copies, hit):
    async def story(world, cluster):
        await trio.sleep(IDLE_S)
        before = {node: copy_of(node.disk) for node in world.nodes[:hit]}
        await change(cluster, "v.raw", 0, NEW)
        await change(cluster, "v.raw", 2 * BLOCK, OLD)  # The last append may just be torn.
        await end(world.nodes)
        for node, disk in before.items():
            lose_write(node, disk)
            _, logged = Drive(node.disk).spots(oldest(node))
            node.disk.replace_block(logged.path, logged.offset // BLOCK, LATER)
        rotten = NEW if hit < copies else None
        assert await content_after_start(world, cluster) == [rotten, ZEROS, OLD, OLD, ZEROS]

    told(story, copies)
