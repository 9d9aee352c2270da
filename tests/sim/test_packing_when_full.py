"""Stories about how packs make room on nodes that have only their reserve left (I14)."""

import pytest
import trio

from e2e.soak import slow
from sheepfs.core.cold_records import ColdPolicy
from sheepfs.core.geometry import BLOCK_SIZE
from sim.full_drives import BLOCKS, RESERVE, discard, fill, until_freed
from sim.packed_cluster import DISK, POOL, noise, told, with_packs, within
from storaged.store.patch import Difference, PatchBuilder
from storaged.store.tables import sums_of

pytestmark = slow


async def pack_and_wait_a_day(cold):
    await cold.write(0, noise(0, BLOCKS))
    await cold.pack()
    cold.set(cold.world.keys.cold_policy((await cold.mount.lookup(DISK)).id), ColdPolicy(POOL))
    await trio.sleep(2)


@pytest.mark.parametrize(("full", "blocks"), [(3, BLOCKS // 2), (3, BLOCKS - 1), (1, BLOCKS - 1)])
def test_a_discard_frees_room_at_once(full, blocks):
    async def story(world, cold):
        await pack_and_wait_a_day(cold)
        before = cold.cold_blocks()
        fill(cold.members[-full:], RESERVE // 4)
        await discard(cold, blocks)
        await until_freed(cold, before)

    with_packs(story)


@told()
async def test_an_earlier_discard_frees_room_when_it_is_needed(world, cold):
    await pack_and_wait_a_day(cold)
    before = cold.cold_blocks()
    await discard(cold, BLOCKS // 2)
    await cold.pause_packing()
    cold.set_packing()
    await trio.sleep(10)
    assert cold.cold_blocks() == before
    fill(world.nodes)
    await until_freed(cold, before)


@told()
async def test_deleting_one_user_of_a_pack_frees_its_part(world, cold):
    await pack_and_wait_a_day(cold)
    before = cold.cold_blocks()
    await cold.mount.clone((await cold.mount.lookup(DISK)).id, "old.raw")
    await cold.write(0, noise(1, BLOCKS // 2))
    fill(world.nodes)
    await cold.mount.catalog.vdis.delete("old.raw", 0)
    await until_freed(cold, before)


@told()
async def test_many_objects_are_packed_with_room_for_one_shard(world, cold):
    names = [f"{n}.raw" for n in range(7)]
    await cold.pause_packing()
    for name in names:
        await cold.create(name, 32)
    for name in (DISK, *names):
        await cold.set_policy(POOL, name)
    fill(world.nodes, RESERVE * 3 // 8 + 30 * BLOCK_SIZE)
    cold.set_packing()
    await cold.until_packed()
    await cold.check_reads()


@told(code="1+2")
async def test_a_pack_that_saves_nothing_gets_none_of_the_reserve(world, cold):
    fill(cold.members[-1:])
    await cold.set_policy()
    tiering = cold.at(cold.members[0]).tiering
    await cold.until("it says so", lambda: "no room" in str(tiering.status()["packing_waits"]))
    assert not cold.cold_blocks()


@told()
async def test_a_discard_works_though_a_full_member_is_a_block_behind(world, cold):
    for node in cold.members[:2]:  # A dead mount's last write, which the third refused.
        local, (oid,) = cold.at(node).replica.local, cold.objects(node)
        builder, own = (
            PatchBuilder(sums_of(await cold.on(node, local.store.table, oid))),
            local.store.get(oid),
        )
        builder.add(Difference(0, 0, [256], [], {}, [noise(9)]).encode())
        await cold.on(node, local.patch, oid, builder.patch(own.version + 1, own.lineage))
    fill(world.nodes, RESERVE // 8)  # Repacking has borrowed all that it may.
    with within(10, "the discard"):
        await discard(cold, 8)
    await cold.check_copies()
