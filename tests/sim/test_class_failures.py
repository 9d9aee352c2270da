"""Stories about a device class that has lost drives, or is about to."""

from contextlib import ExitStack

import pytest
import trio

from e2e.soak import slow
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import vdis
from sheepfs.admin.nodes import classes, nodes
from sheepfs.core.errors import SheepError
from sim.stories import MIB, change, tell
from sim.world import PORT, down

pytestmark = slow
BLOCK = b"x" * 4096


def with_three_hard_disks(story):
    """Tell a story on three hard disks and three SSDs. `kill(n)` ends n hard disks."""

    async def told_there(world, cluster):
        client = Client.over(cluster)
        by_address = {node.address: node.id for node in world.map().nodes.values()}
        ids = [by_address[f"{node.name}:{PORT}"] for node in world.nodes]
        for node in ids[:3]:
            await classes.set_node_class(client, node, "hdd")
        while len(cluster.router.map.of_class("hdd")) < 3:
            await cluster.router.wait_map()

        async def kill(count):
            for node in world.nodes[:count]:
                dead.enter_context(down(node))
                await node.kill(power=True)
            await trio.sleep(15)

        with ExitStack() as dead, trio.fail_after(120):
            await story(cluster, client, ids, kill)

    return lambda: tell(told_there, groups=2, nodes=6, as_it_is=True)


@with_three_hard_disks
async def test_a_class_can_be_used_as_soon_as_a_drive_was_given_it(cluster, client, ids, kill):
    await classes.set_node_class(client, ids[3], "hdd")
    made = await vdis.create(client, "v.raw", MIB, copies=4, device_class="hdd")
    assert made.copies == 4


@with_three_hard_disks
async def test_no_disk_moves_to_a_class_that_takes_no_writes(cluster, client, ids, kill):
    await vdis.create(client, "v.raw", MIB, device_class="ssd")
    await kill(2)
    for name in ("before-the-pool.raw", "with-the-pool.raw"):
        await change(cluster, "v.raw", 0, BLOCK)
        with pytest.raises(SheepError, match="takes no writes"):
            await vdis.set_class(client, "v.raw", "hdd")
        await vdis.create(client, name, MIB, device_class="hdd")
        await trio.sleep(2)


@with_three_hard_disks
async def test_a_disk_that_has_left_a_class_outlives_it(cluster, client, ids, kill):
    for name in ("stays.raw", "v.raw"):
        await vdis.create(client, name, MIB, device_class="hdd")
        await change(cluster, name, 0, BLOCK)
    await vdis.set_class(client, "v.raw", "ssd")
    await trio.sleep(40)
    await kill(3)
    await change(cluster, "v.raw", 0, BLOCK)


@with_three_hard_disks
async def test_a_borrowed_drive_lets_a_class_write_again(cluster, client, ids, kill):
    await vdis.create(client, "v.raw", MIB, device_class="hdd")
    await change(cluster, "v.raw", 0, BLOCK)
    await kill(2)
    for node in ids[:2]:
        await nodes.remove(client, node)
    await classes.set_node_class(client, ids[3], "hdd")
    await change(cluster, "v.raw", 0, BLOCK)


@with_three_hard_disks
async def test_a_write_beyond_the_limit_of_a_class_fails_alone(cluster, client, ids, kill):
    await vdis.create(client, "v.raw", MIB, device_class="hdd")
    with pytest.raises(SheepError):
        await change(cluster, "v.raw", 129 << 40, BLOCK)
    await change(cluster, "v.raw", 0, BLOCK)
