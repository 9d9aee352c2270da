"""Hosts with two drives each: one is given up and returns, or loses a drive."""

from contextlib import contextmanager
from dataclasses import astuple, replace
from unittest.mock import patch

import pytest
import trio

from sheepfs.cluster.space_used import capacity_of
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import RecoveryRecord
from sim.outages import end, prepare, sheepctl
from sim.stories import change, is_joining, tell
from sim.world import SimNode, down
from storaged.store.disk import DiskSpace

pytestmark = pytest.mark.slow

MIB, GIB = 1 << 20, 1 << 30


@contextmanager
def two_drives_in_each_host():
    start = SimNode.start

    def start_in_host(node):
        node._options = replace(node._options, zone=f"host{(int(node.name[1:]) + 1) // 2}")
        start(node)

    with patch.object(SimNode, "start", start_in_host):
        yield


async def fill(world, cluster, free_bytes):
    """Write to every group, and have each drive report so much room."""
    await cluster.catalog.vdis.create("vm.raw", GIB, 3)
    await world.wait_whole()
    for index in range(16):
        await change(cluster, "vm.raw", index * 4 * MIB, b"v" * 4096)
    for node in world.nodes:
        node.disk.space = lambda: DiskSpace(100 * GIB, free_bytes)
    setting = Put(world.keys.setting("recovery"), RecoveryRecord(out_after_s=5).encode())
    world.etcd.commit(Transaction([], [setting]))


async def until_given_up(world):
    while True:
        groups = world.map().pools[3]
        if any(group.former for group in groups) and not any(group.away for group in groups):
            return
        await trio.sleep(1)


def test_a_host_that_was_given_up_takes_no_room_and_gets_its_own_groups_back():
    async def story(world, cluster):
        await fill(world, cluster, 8 * GIB)  # Too little for a rebuild, but not for a return.
        before = astuple(await capacity_of(cluster.router, 3))
        members = [set(group.sync) for group in world.map().pools[3]]
        with down(*(drives := world.nodes[4:])):
            for node in drives:
                await node.kill(power=False)
            await until_given_up(world)
            assert {len(group.members) for group in world.map().pools[3]} == {2}
            capacity = astuple(await capacity_of(cluster.router, 3))
            assert capacity == pytest.approx(before, rel=0.01)
            for index in range(16, 24):
                await change(cluster, "vm.raw", index * 4 * MIB, b"w" * 4096)
        with down(drives[1]):
            await trio.sleep(20)  # Far longer than the wait that gave the host up.
        await world.wait_whole()
        assert [set(group.sync) for group in world.map().pools[3]] == members

    with two_drives_in_each_host():
        tell(story, groups=4, nodes=6, as_it_is=True)


def test_a_dead_drive_is_rebuilt_on_its_host_only_when_there_is_room():
    async def story(world, cluster):
        await fill(world, cluster, 40 * GIB)
        world.nodes[4].disk.space = lambda: DiskSpace(100 * GIB, 10 * GIB)
        await trio.sleep(15)  # The leader polls the drives' usage.
        with down(dead := world.nodes[5]):
            await dead.kill(power=False)
            await until_given_up(world)
            assert not is_joining(world)
            assert {len(group.sync) for group in world.map().pools[3]} == {2, 3}
            world.nodes[4].disk.space = lambda: DiskSpace(100 * GIB, 70 * GIB)
            while any(len(group.sync) < 3 for group in world.map().pools[3]):
                await trio.sleep(1)

    with two_drives_in_each_host():
        tell(story, groups=4, nodes=6, as_it_is=True)


def test_recovery_with_nothing_to_copy_does_not_pass_for_a_whole_cluster():
    async def story(world, cluster):
        await prepare(world, cluster)
        assert "lack a copy" not in (await sheepctl(world, "cluster recovery"))[1]
        await end(world.nodes[:1])
        await trio.sleep(3)
        assert "2 groups lack a copy" in (await sheepctl(world, "cluster recovery --watch"))[1]

    tell(story, groups=2)
