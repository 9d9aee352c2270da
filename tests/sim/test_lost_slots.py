"""A member that has lost the places of some blocks spoils no other copy (I11)."""

from __future__ import annotations

import pytest

from fakes.drive import Drive, Spot
from sim.packed_cluster import noise, with_packs
from storaged.engine.opening import FILES, SEGMENTS
from storaged.engine.waiting import ask
from storaged.segments.record import PAGE_SLOTS
from storaged.store.entry import sibling

pytestmark = [pytest.mark.segments_engine, pytest.mark.usefixtures("final_drops")]


async def lose_page(cold, node, oid):
    replica, drive = cold.at(node).replica, Drive(node.disk)
    await cold.on(node, ask, replica.store.segments.settle)
    with drive.view() as view:
        path, offset = view.pages(oid)[0]
    for copy in path, f"{path}.second":
        drive.flip(Spot(copy, offset))
    assert not (await cold.on(node, replica.local.engine.check, oid)).is_good


@pytest.mark.parametrize(
    ("engine", "state"), [(FILES, "packed"), (SEGMENTS, "packed"), (SEGMENTS, "lost")]
)
def test_a_resync_takes_nothing_from_a_lost_page(engine, state):
    async def story(world, cold):
        await cold.write(0, noise(1, PAGE_SLOTS))
        if state == "packed":
            await cold.pack()
            await cold.pause_packing()
        node = world.nodes[2]
        source = next(each for each in cold.members if each is not node)
        replica, (oid,) = cold.at(node).replica, cold.objects(node)
        sums = await cold.on(node, replica.local.engine.sums, oid)
        await lose_page(cold, source, oid)
        if state == "lost":
            await lose_page(cold, node, oid)
        await cold.on(node, replica.resyncer.resync, oid)
        is_whole = await cold.on(node, replica.local.engine.sums, oid) == sums
        assert is_whole
        await cold.on(source, cold.at(source).replica.resyncer.resync, oid)
        for each in node, source:
            await cold.on(each, cold.at(each).replica.durability.flush)
        await cold.check_copies()

    with_packs(story, engines=(SEGMENTS, SEGMENTS, engine))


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

    with_packs(story, engines=(FILES,))
