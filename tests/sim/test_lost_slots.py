"""A member that has lost the places of some blocks spoils no other copy (I11)."""

from __future__ import annotations

import pytest

from fakes.drive import Drive
from sheepfs.runtime.callbacks import OperationError
from sim.outages import NEW, OLD, ZEROS, content, end, oldest, start
from sim.packed_cluster import noise, with_packs
from sim.stories import MIB, change, tell
from storaged.store.entry import sibling
from storaged.store.segments.record import PAGE_SLOTS
from storaged.store.tables import sums_of
from storaged.store.waiting import ask

pytestmark = pytest.mark.usefixtures("final_drops")


async def lose_page(cold, node, oid):
    replica, drive = cold.at(node).replica, Drive(node.disk)
    await cold.on(node, ask, replica.store._segments.settle)
    drive.lose_page(oid)
    assert not (await cold.on(node, replica.store.check, oid)).is_good


@pytest.mark.parametrize("state", ["packed", "lost"])
def test_a_resync_takes_nothing_from_a_lost_page(state):
    async def story(world, cold):
        await cold.write(0, noise(1, PAGE_SLOTS))
        if state == "packed":
            await cold.pack()
            await cold.pause_packing()
        node = world.nodes[2]
        source = next(each for each in cold.members if each is not node)
        replica, (oid,) = cold.at(node).replica, cold.objects(node)
        sums = sums_of(await cold.on(node, replica.store.table, oid))
        await lose_page(cold, source, oid)
        if state == "lost":
            await lose_page(cold, node, oid)
        await cold.on(node, replica.resyncer.resync, oid)
        is_whole = sums_of(await cold.on(node, replica.store.table, oid)) == sums
        assert is_whole
        await cold.on(source, cold.at(source).replica.resyncer.resync, oid)
        for each in node, source:
            await cold.on(each, cold.at(each).replica.durability.flush)
        await cold.check_copies()

    with_packs(story)


def test_nothing_is_unpacked_into_the_layer_of_lost_sources():
    async def story(world, cold):
        await cold.pack()
        await cold.pause_packing()
        node = cold.members[1]
        adoption, (oid,) = cold.at(node).tiering.adoption, cold.objects(node)
        places = await cold.on(node, adoption.places, oid)
        wanted = {0: places[0]._replace(base=sibling(oid, 0))}
        await cold.on(node, adoption.unpack_to_bases, oid, wanted, lambda: None)
        await cold.check_copies()
        assert await cold.on(node, adoption.places, oid) == places

    with_packs(story)


@pytest.mark.parametrize("new", [NEW, ZEROS], ids=["written", "discarded"])
def test_a_stale_copy_does_not_overrule_one_that_lost_a_page(new):
    async def story(world, cluster):
        await cluster.catalog.vdis.create("v.raw", 12 * MIB, 2)
        await change(cluster, "v.raw", 0, OLD * PAGE_SLOTS)
        last, stale = world.nodes
        await end([stale], "stop")
        await change(cluster, "v.raw", 0, new * (PAGE_SLOTS - 1))
        await end([last], "stop")
        Drive(last.disk).lose_page(oldest(last))
        await start(world.nodes, 30)
        with pytest.raises(OperationError):
            await content(cluster)

    tell(story, groups=1, nodes=2, as_it_is=True)
