"""The nodes' side of `cluster restore`, if the hosts have new addresses or one is lost for good."""

from dataclasses import replace
from unittest import mock

import pytest
import trio

from e2e.soak import slow
from sheepfs.admin.nodes import nodes
from sheepfs.core.errors import TerminalError
from sheepfs.recovery.hold import require_adoption, update_addresses
from sheephost.restore.restored_host import adopt_when_served
from sim.packed_cluster import noise, told
from sim.test_adoption import assert_all_stays, release_with_yes
from sim.test_restored_metadata import etcd, exported, mounted, restore
from sim.test_unused_pools import session_of
from sim.world import down

pytestmark = slow

NEW_PORT = 7777


async def adopt_later_disk(cold):
    (found,) = (await adopt_when_served(cold.mount)).disks
    cold.content[found.name] = cold.content.pop("later.raw")


@told()
async def test_nodes_return_one_by_one_at_new_addresses(world, cold):
    export, (first, second, third) = await exported(world), world.nodes
    await cold.create("later.raw")
    ids = {node: cold.id_of(node) for node in world.nodes}

    async def assert_reachable(*returned):
        keys = [world.keys.alive_node(ids[node]) for node in returned]
        await cold.until("they have checked in", lambda: world.etcd.keys.keys() >= set(keys))
        await update_addresses(etcd(world), world.keys)
        assert world.map().awaits_saved_maps
        for node in returned:
            assert world.map().nodes[ids[node]].address == f"{node.name}:{NEW_PORT}"

    # So the second node brings a newer map than the first, with the old addresses again.
    async with cold.without(first):
        await cold.write(0, noise(1))
        await restore(world, cold, export)
    await require_adoption(etcd(world), world.keys)
    for node in world.nodes:
        address = f"{node.name}:{NEW_PORT}"
        node._options = replace(node._options, listen=address, advertise=address)
    with down(third):
        with down(second):
            await assert_reachable(first)
        await assert_reachable(first, second)
    with mock.patch("sim.world.PORT", NEW_PORT), mock.patch("sim.packing.PORT", NEW_PORT):
        async with mounted(world, cold):
            await adopt_later_disk(cold)
            await world.wait_whole()
            await assert_all_stays(world, cold)


@told()
async def test_a_restore_ends_without_a_host_that_is_lost_for_good(world, cold):
    export, lost = await exported(world), cold.id_of(world.nodes[0])
    await cold.create("later.raw")
    with down(world.nodes[0]):
        await restore(world, cold, export)
        await require_adoption(etcd(world), world.keys)
        async with mounted(world, cold):
            await adopt_later_disk(cold)
            await cold.write(0, noise(1))
            with pytest.raises(TerminalError, match=f"sheepctl node remove {lost}"):
                await release_with_yes(cold)
            await nodes.remove(await session_of(cold), lost)
            await release_with_yes(cold)
            assert not world.map().restore
            await trio.sleep(10)
            await cold.check_reads()
