"""Stories about when packs are made, kept and freed, and what unpacking costs."""

from __future__ import annotations

import time

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.core.cold_records import NO_POOL, ColdPolicy
from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Op
from sim.directories import copy_of
from sim.packed_cluster import BLOCKS, DISK, POOL, noise, told, with_packs, within
from sim.promises import QUIET
from sim.world import down
from storaged.cold import census
from storaged.cold.packer import Packer
from storaged.store.tables import places_of

pytestmark = [slow, pytest.mark.usefixtures("final_drops")]

CLONES = ("a.raw", "b.raw", "c.raw")


async def make_clones(cold, blocks=1):
    for name in CLONES:
        await cold.mount.clone((await cold.mount.lookup(DISK)).id, name)
        cold.content[name] = cold.content[DISK].copy()
        await cold.write(BLOCKS * BLOCK_SIZE, noise(name, blocks), name)


@told()
async def test_packing_a_base_does_not_put_off_its_heirs(world, cold):
    await trio.sleep(40)
    await make_clones(cold, blocks=8)
    began = time.time()
    for name in (DISK, *CLONES):
        vdi = (await cold.mount.lookup(name)).id
        cold.set(world.keys.cold_policy(vdi), ColdPolicy(POOL, after_s=60.0))
    await cold.until("the base is packed", cold.stored)
    assert cold.hot_blocks(cold.members[0]) >= 8 * len(CLONES)
    await cold.until("all is packed", lambda: not any(map(cold.hot_blocks, cold.members)), 120)
    assert 59 <= time.time() - began <= 75


@told()
async def test_heirs_wait_for_a_busy_base_instead_of_unpacking_their_own_copies(world, cold):
    await make_clones(cold)
    follower = cold.members[1]
    before = cold.hot_blocks(follower)
    await cold.set_policy()
    await cold.until("the base is packed", lambda: cold.hot_blocks(follower) == len(CLONES))
    requests, base = cold.at(follower).replica.requests, cold.objects(follower)[0]
    requests.hold(base)
    await cold.set_policy(NO_POOL)
    await trio.sleep(10)
    requests.release(base)
    await cold.unpack()
    assert cold.hot_blocks(follower) == before
    await cold.check_reads()


@told()
async def test_an_object_that_takes_writes_becomes_no_base_of_other_disks(world, cold):
    await make_clones(cold)
    await cold.set_policy()
    node = cold.members[0]
    await cold.until("the base is packed", lambda: cold.hot_blocks(node) == len(CLONES))
    await cold.mount.catalog.vdis.delete(DISK, 0)
    del cold.content[DISK]
    await cold.until("the base is gone", lambda: len(cold.objects(node)) == len(CLONES))
    for name in CLONES:
        await cold.set_policy(NO_POOL, name)
    await cold.until("all is unpacked", lambda: not any(map(cold.packs_at, cold.members)))
    for member in cold.members:
        store, oids = cold.at(member).replica.store, cold.objects(member)
        for oid in oids:
            places = places_of(await cold.on(member, store.table, oid))
            assert {place.base for place in places.values()}.isdisjoint(oids)
    await cold.check_reads()


@told(code="3+2", nodes=6)
async def test_writes_do_not_wait_for_the_shards_of_an_unpacking(world, cold):
    await cold.pack()
    cold.set_recovery(out_after_s=600)
    holders = [cold.in_slot(index) for index in range(5)]
    silent = [node for node in holders if node is not cold.members[0]][:3]
    async with cold.attached() as volume:
        with cold.stopping(type(cold.at(silent[0]).shards.server), "slice", *silent) as stop:
            await cold.set_policy(NO_POOL)
            for turn in range(40):
                await trio.sleep(0.25)
                with within(QUIET.io.seconds / 2, "a write of a whole block"):
                    await cold.write_to(volume, BLOCKS * BLOCK_SIZE, noise(turn))
            assert stop.is_reached
    await cold.unpack()
    await cold.check_reads()


@told(nodes=5)
async def test_a_node_that_has_lost_its_slot_keeps_no_shard_of_a_dropped_pack(world, cold):
    await cold.pack()
    async with cold.without(away := cold.in_slot(0)):
        await cold.until("its slot is rebuilt", lambda: cold.in_slot(0) not in (None, away))
        await cold.until_given_up()
        await cold.unpack()
        await trio.sleep(30)
    await cold.until("no shard is left", lambda: not cold.stored())


@told(code="3+2", nodes=6)
async def test_a_pack_stays_for_nodes_that_a_group_went_on_without(world, cold):
    await cold.pack()
    first, *others = cold.members
    oid = cold.objects(first)[0]
    with down(*others):
        with down(first):
            for node in others:
                await node.stop()
            await first.kill(power=False)
            Drive(first.disk).lose(oid)
        await trio.sleep(60)
        assert not cold.group.away
        assert "may still use them" in str([cold.at(n).tiering.status() for n in cold.members])
    await trio.sleep(60)
    assert await ClusterCheck(cold.mount).restore() == [oid]
    await cold.check_reads()


@told()
async def test_a_census_gets_past_many_packs_that_others_name(world, cold):
    await make_clones(cold, blocks=4)
    await cold.pause_packing()
    for name in (DISK, *CLONES):
        await cold.set_policy(POOL, name)
    cold.set_packing()
    await cold.until_packed()
    await cold.pause_packing()
    *kept, last = sorted(cold.stored())
    for node, packs in zip(cold.members, ([*kept, last], [last], [last]), strict=True):
        for oid in cold.objects(node):
            await cold.on(node, cold.at(node).tiering.adoption.unpack, oid, packs)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(census, "AT_ONCE", 1)
        await cold.until("the last is dropped", lambda: cold.stored() == set(kept))


@told()
async def test_a_pause_ends_a_pass_that_is_under_way(world, cold):
    await make_clones(cold, blocks=4)
    await cold.pause_packing()
    for name in (DISK, *CLONES):
        await cold.set_policy(POOL, name)
    with cold.stopping(Packer, "pack", cold.members[0], after=True) as stop:
        cold.set_packing()
        await cold.until_reached(stop)
        await cold.pause_packing()
    await trio.sleep(20)
    assert len(cold.stored()) == 1
    cold.set_packing()
    await cold.until_packed()


@pytest.mark.parametrize("others_are_late", [False, True])
def test_a_restored_directory_that_starts_first_gets_rid_of_dropped_packs(others_are_late):
    async def story(world, cold):
        await cold.create("deleted.raw")
        await cold.set_policy(POOL, "deleted.raw")
        await cold.pack()
        stale, others = cold.members[2], cold.members[:2]
        world.restored.add(old := copy_of(stale.disk))
        await cold.set_policy(NO_POOL)
        if not others_are_late:
            await cold.mount.catalog.vdis.delete("deleted.raw", 0)
            del cold.content["deleted.raw"]
        await cold.until("packs are dropped", lambda: len(cold.stored()) == others_are_late)
        left = cold.stored()
        with down(*others):
            with down(stale):
                for node in world.nodes:
                    await node.kill(power=False)
                stale.disk = old
            await trio.sleep(20 if others_are_late else 2)
        await trio.sleep(60)
        assert len(cold.members) == 3
        assert all(cold.packs_at(node) == left for node in cold.members)
        assert not any(cold.at(node).tiering.status()["lost_packs"] for node in cold.members)
        await cold.check_reads()

    with_packs(story)


@told()
async def test_a_drop_of_shards_that_cannot_exist_is_refused(world, cold):
    link = cold.mount.router.links[cold.id_of(cold.members[0])]
    for names in ([[0, 10**300, 0]], [[-1, POOL << 56, 0]], [[0, POOL << 56]], {"a": 1}):
        with pytest.raises(UsageError, match="not a list of shards"):
            await link.call_json(Op.SHARD_DROP, names)
