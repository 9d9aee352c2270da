"""Stories in which placement groups split at the worst moment."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest
import trio

from e2e.soak import in_soak, slow
from fakes.drive import Drive
from sheepfs.admin.base.client import Client
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.admin.repair.damage_search import find_suspects
from sheepfs.admin.repair.losses import accept_loss, assess_loss
from sheepfs.core.errors import RecoveringError
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.records import NodeWish
from sheepfs.core.splitting import stripe_of
from sheepfs.recovery.hold import release
from sheepfs.runtime.callbacks import OperationError, completion, read_bytes
from sheepfs.runtime.tasks import plain_errors
from sim.directories import remove_file
from sim.outages import LATER, NEW, assert_well, content, end, health, prepare, start, unpolled
from sim.packed_cluster import BLOCKS, POOL, noise, told
from sim.planted import planted
from sim.splits import ask_for, split
from sim.stories import change, tell, write
from sim.test_restored_metadata import etcd, exported, mounted, restore
from sim.world import SimNode
from storaged.cold.shards import ShardName
from storaged.recovery.peering import Peering
from storaged.replica.damage import LOST_PACK

WIDE = "wide.raw"
PLACES = range(8)


async def create_wide(cold):
    """Make a disk that has objects in each of four groups."""
    await cold.mount.catalog.vdis.create(WIDE, len(PLACES) * OBJECT_SIZE, 3)
    async with cold.attached(WIDE) as volume:
        await fill(volume, 0)
        await completion(volume.flush)


async def fill(volume, turn):
    for place in PLACES:
        await write(volume, place * OBJECT_SIZE, noise(f"{turn} {place}", BLOCKS))


async def check_wide(cold, turn=0):
    async with cold.mount.opened((await cold.mount.lookup(WIDE)).id) as volume:
        for place in PLACES:
            data = noise(f"{turn} {place}", BLOCKS)
            for part in data, data[:4096]:
                is_right = await read_bytes(volume, place * OBJECT_SIZE, len(part)) == part
                assert is_right, f"object {place} has wrong bytes"


def add_nodes(world, count):
    for _ in range(count):
        world.nodes.append(node := SimNode(world, len(world.nodes) + 1))
        node.start()
        world.nursery.start_soon(node.supervise)
    world._node_count += count


async def settle(world):
    epoch = 0
    while epoch != (epoch := world.map().epoch):
        await trio.sleep(3)
        await world.wait_whole()


@contextmanager
def deaf(router):
    """A mount misses all maps of the block."""
    with patch.object(router, "take_map", lambda *_: None):
        yield


@slow
@told()
async def test_a_holder_that_misses_two_splits_and_the_moves_writes_to_the_right_nodes(world, cold):
    await create_wide(cold)
    async with cold.attached(WIDE) as volume:
        await fill(volume, 1)
        async with trio.open_nursery() as nursery:
            with deaf(cold.mount.router):
                await split(world, 2)
                nursery.start_soon(fill, volume, 2)
                await split(world, 4)
                add_nodes(world, 2)
                await settle(world)
        await completion(volume.flush)
    await check_wide(cold, 2)
    await trio.sleep(10)
    assert (await ClusterCheck(cold.mount).run()).clean
    assert not any(cold.at(node).replica.store.usage().quarantined for node in world.nodes)


@slow
@told()
async def test_unflushed_objects_of_all_children_are_known_to_be_lost(world, cold):
    await split(world, 2)
    await create_wide(cold)
    await cold.mount.snapshot(WIDE, "s")  # Lost copies go back to their originals.
    with patch("sheepfs.volume.flusher.FLUSH_EVERY_S", 1000):
        volume = await cold.mount.open((await cold.mount.lookup(WIDE)).id)
        await volume.attach()
        await fill(volume, 1)
        await split(world, 8)
        async with trio.open_nursery() as nursery:
            for node in world.nodes:
                nursery.start_soon(lambda node=node: node.kill(power=True))
        await settle(world)
        with pytest.raises(OperationError):
            await completion(volume.flush)
        await check_wide(cold, 0)


async def go_on_without_the_first_node(world, cluster, *, is_stale):
    before = await prepare(world, cluster)
    late, *others = world.nodes
    await end(world.nodes)
    for node in others if is_stale else ():
        node.disk = before[node]
    await start(others)
    await change(cluster, "v.raw", 4096, LATER)
    await split(world, 2)
    await split(world, 8)
    for node in others:
        await end([node], "stop")
        await start([node], 5)
    await start([late], 10)
    await world.wait_whole()


@slow
def test_a_node_that_missed_an_outage_and_two_splits_keeps_what_its_groups_lacked():
    async def story(world, cluster):
        await go_on_without_the_first_node(world, cluster, is_stale=True)
        assert len(Drive(world.nodes[0].disk).quarantined()) == 3, "all but what was written since"

    with unpolled():
        tell(story, groups=1, as_it_is=True)


@in_soak
def test_a_node_that_is_honestly_late_raises_no_alarm_after_splits():
    async def story(world, cluster):
        await go_on_without_the_first_node(world, cluster, is_stale=False)
        await assert_well(world, cluster, [NEW] * 3)

    tell(story, groups=1, as_it_is=True)


@in_soak
def test_a_split_waits_until_an_outage_is_settled():
    async def story(world, cluster):
        before = await prepare(world, cluster)
        stale, *good = world.nodes
        await end(world.nodes)
        stale.disk = before[stale]
        await start([stale], 15)
        ask_for(world, {3: 4})
        await trio.sleep(10)
        assert not world.map().splits
        await start(good)
        await split(world, 4)
        assert await content(cluster) == [NEW] * 3

    tell(story, groups=1, as_it_is=True)


@slow
def test_the_children_of_a_group_that_is_peering_serve_nothing_yet():
    async def story(world, cluster):
        await prepare(world, cluster)
        await split(world, 2, pool=1)
        await trio.sleep(7)
        await end(world.nodes)
        remove_file(world.nodes[0].disk, "log")
        await start(world.nodes, 7)
        client = Client.over(cluster, await cluster.catalog.config())
        # An accepted loss ends the group's mark, so that it can split while it peers.
        with patch.object(Peering, "_learn_fences", side_effect=RecoveringError("not yet")):
            await accept_loss(client, *await assess_loss(client))
            ask_for(world, {1: 4})
            while "compares 4 groups" not in await health(cluster):
                await trio.sleep(1)
        await assert_well(world, cluster, [NEW] * 3)

    tell(story, groups=1, nodes=1, as_it_is=True)


# -- cold data --------------------------------------------------------------------------------


async def pack_and_split(world, cold):
    await create_wide(cold)
    await cold.set_policy()
    await cold.pack(WIDE)
    await cold.pause_packing()
    await split(world, 4)
    await settle(world)


def packs_away_from_home(world, cold):
    """Return pack -> its group, for those that lie in the stripe of an ancestor."""
    return {
        pack: pg
        for pg, group in enumerate(world.map().pools[3])
        for node in map(cold.node_of, group.sync)
        for pack in cold.at(node).replica.store.groups.packs(3, pg)
        if stripe_of(world.map(), pg, pack) != pg
    }


@slow
@told()
async def test_older_packs_stay_until_they_have_spread_over_the_new_stripes(world, cold):
    await pack_and_split(world, cold)
    packs, to_move = cold.stored(), packs_away_from_home(world, cold)
    add_nodes(world, 2)
    await settle(world)
    await check_wide(cold)
    assert cold.stored() == packs
    assert await health(cold.mount) == ""
    cold.set_packing()
    await cold.until("the old packs are gone", lambda: not cold.stored() & to_move.keys())
    assert cold.stored() >= packs - to_move.keys()
    assert set(cold.adopted.values()) == {0, 1, 2, 3}
    await check_wide(cold)


@in_soak
@told(nodes=4)
async def test_older_packs_are_rebuilt_and_freed_without_being_moved(world, cold):
    await pack_and_split(world, cold)
    lost = cold.in_slot(0)
    cold.set(world.keys.wish(cold.id_of(lost)), NodeWish(cold.id_of(lost), removed=True))
    await lost.replace_disk()
    await check_wide(cold)
    await settle(world)
    async with cold.attached(WIDE) as volume:
        await volume.punch(0, len(PLACES) * OBJECT_SIZE)
        await completion(volume.flush)
    await cold.until("only the other disk's pack is left", lambda: len(cold.stored()) == 1)
    await cold.check_reads()


@slow
@told()
async def test_a_lost_pack_is_reported_by_the_child_that_names_it(world, cold):
    await pack_and_split(world, cold)
    pack, _ = max(packs_away_from_home(world, cold).items())
    for index, slot in enumerate(world.map().cold[POOL].stripes[0].slots[:2]):
        cold.node_of(slot.node).disk.unlink(ShardName(0, pack, index).path)
    for count in 4, 16:
        await split(world, count)
        await health(cold.mount)
        await trio.sleep(15)
        assert "1 packs of cold data are lost" in await health(cold.mount)
        owner = 3, packs_away_from_home(world, cold)[pack]
        for node in world.nodes:
            assert cold.at(node).replica.local.damage.get(pack, LOST_PACK).group == owner
        assert len((await find_suspects(cold.mount.router)).objects - {pack}) == 1


@in_soak
@told()
async def test_metadata_from_before_a_split_is_restored(world, cold):
    await create_wide(cold)
    export = await exported(world)
    await split(world, 4)
    await cold.set_policy(POOL, WIDE)
    add_nodes(world, 2)
    await cold.until("all is packed", lambda: len(cold.adopted) >= len(PLACES))
    await settle(world)
    await restore(world, cold, export)
    async with mounted(world, cold):
        assert len(world.map().pools[3]) == 4
        await check_wide(cold)


@in_soak
@told()
async def test_a_split_that_a_restore_has_undone_can_be_repeated(world, cold):
    await create_wide(cold)
    export = await exported(world)
    await split(world, 4)
    await cold.set_policy(POOL, WIDE)
    await cold.until("all is packed", lambda: len(cold.adopted) >= len(PLACES))
    await settle(world)
    packs = cold.stored()
    await restore(world, cold, export, has_maps=False)
    async with mounted(world, cold):
        await trio.sleep(15)
        assert len(world.map().pools[3]) == 1
        await release(etcd(world), world.keys)
        await trio.sleep(15)
        await split(world, 4)
        await settle(world)
        await trio.sleep(15)
        assert cold.stored() == packs
        await check_wide(cold)


FINDERS = {
    "census_of_one_child": (
        test_older_packs_stay_until_they_have_spread_over_the_new_stripes,
        "C5",
    ),
    "holder_keeps_old_groups": (
        test_a_holder_that_misses_two_splits_and_the_moves_writes_to_the_right_nodes,
        "wrong bytes|an error",
    ),
    "only_one_child_is_unflushed": (
        test_unflushed_objects_of_all_children_are_known_to_be_lost,
        "wrong bytes|an error",
    ),
}


@in_soak
@pytest.mark.parametrize("bug", FINDERS)
def test_a_planted_bug_is_found_by_its_story(bug):
    story, reason = FINDERS[bug]
    with planted(bug), pytest.raises(AssertionError, match=reason), plain_errors():
        story()
