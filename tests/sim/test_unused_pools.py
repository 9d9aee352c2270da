"""Stories about pools that nothing uses: retired ones, and cold ones that are deleted."""

from dataclasses import replace
from functools import partial

import pytest
import trio

from e2e.soak import slow
from sheepfs.admin.base.session import Session
from sheepfs.admin.cold import deletion, pools
from sheepfs.admin.cold.deletion import delete_pool
from sheepfs.admin.health.checks.verdict import assess
from sheepfs.admin.nodes import nodes
from sheepfs.core.cold_records import NO_POOL
from sheepfs.core.errors import TerminalError, UnreachableError, UsageError
from sheepfs.metadata.layer_records import LayerRecords
from sheepfs.metadata.roots import RootReader
from sheepfs.net.link import connect_node
from sim.machine import HOST
from sim.packed_cluster import DISK, POOL, Stop, noise, told
from sim.stories import MIB
from sim.world import down
from storaged.cold.shard_client import ShardClient
from storaged.leader.leader import Leader

pytestmark = slow


NAME = str(POOL)
SCRATCH = "scratch.raw"


async def session_of(cold):
    catalog, connect = cold.mount.catalog, partial(connect_node, network=HOST.get())
    return Session(catalog.records.store, catalog.keys, catalog, await catalog.config(), connect)


async def reasons(session):
    found = await session.cluster_map()
    return assess(found, await session.statuses(found)).reasons


async def create(cold, copies, name=SCRATCH):
    await cold.mount.catalog.vdis.create(name, 4 * MIB, copies)
    cold.content[name] = bytearray()
    await cold.write(0, noise(name), name)


async def delete(cold, name=SCRATCH, keep_s=0):
    await cold.mount.catalog.vdis.delete(name, keep_s)
    del cold.content[name]


async def retired(world, cold, copies):
    await create(cold, copies)
    await delete(cold)
    await cold.until("it is retired", lambda: world.map().retired == {copies}, 10)


@told()
async def test_a_pool_counts_from_its_first_disk_until_the_last_leaves_the_trash(world, cold):
    session = await session_of(cold)
    await create(cold, 1)
    holder = world.map().pools[1][0].sync
    await delete(cold, keep_s=30)
    await trio.sleep(20)
    assert (await nodes.look_without(session, holder)).stopped == {1: 1}
    await cold.until("it is retired", lambda: world.map().retired)
    assert not (await nodes.look_without(session, holder)).stopped
    with cold.stopping(Leader, "_commit", *world.nodes):
        await create(cold, 1)
        assert world.map().retired
        assert (await nodes.look_without(session, holder)).stopped == {1: 1}
    await cold.until("it is in use", lambda: not world.map().retired)
    await cold.check_reads()


@told()
async def test_a_disk_that_gets_fewer_copies_makes_a_small_cluster_healthy(world, cold):
    session = await session_of(cold)
    await create(cold, 5)
    await trio.sleep(10)
    assert "5 copies are asked for" in str(await reasons(session))
    await cold.mount.change_copies((await cold.mount.lookup(SCRATCH)).id, 2)
    await cold.until("it is retired", lambda: world.map().retired == {5}, 20)
    assert await reasons(session) == ()
    await cold.check_reads()


@told(nodes=4)
async def test_a_retired_pool_keeps_no_node_from_leaving(world, cold):
    session, last = await session_of(cold), max(world.map().nodes)
    await retired(world, cold, 4)
    await nodes.empty(session, world.map(), [last])
    with down(cold.node_of(last)):
        await cold.node_of(last).stop()
        await nodes.remove(session, last)
        assert await reasons(session) == ()
        await cold.check_reads()


@told()
async def test_a_retired_pool_takes_a_new_disk_although_its_node_is_dead(world, cold):
    await retired(world, cold, 1)
    async with cold.without(cold.node_of(*world.map().pools[1][0].sync)):
        await create(cold, 1)
        await cold.check_reads()


@told()
async def test_a_pool_is_not_retired_under_a_disk_that_is_created_meanwhile(world, cold):
    await create(cold, 1)
    with cold.stopping(RootReader, "empty_pools", *world.nodes, after=True) as stop:
        await delete(cold)
        await cold.until_reached(stop)
        await create(cold, 1)
    await trio.sleep(10)
    assert not world.map().retired


@told()
async def test_a_retired_pool_keeps_its_nodes_if_a_disk_is_created_meanwhile(world, cold):
    await retired(world, cold, 1)
    (holder,) = world.map().pools[1][0].sync
    with down(node := cold.node_of(holder)):
        with cold.stopping(Leader, "_commit", *world.nodes) as stop:
            await node.kill(power=False)
            await cold.until_reached(stop)
            await cold.mount.catalog.vdis.create(SCRATCH, MIB, 1)
        await cold.until("it is voted out", lambda: node not in cold.members)
        assert world.map().pools[1][0].sync == (holder,)


@told()
async def test_the_first_release_cannot_create_a_disk_in_a_pool_that_stays_retired(world, cold):
    stop = Stop()

    async def add_pool(self, copies, draft):
        """As in 0.1.0: a key that is there is no condition."""
        if world.keys.pool(copies) not in world.etcd.keys:
            draft.put(world.keys.pool(copies))
        await stop.wait()

    await create(cold, 1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LayerRecords, "_add_pool", add_pool)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(create, cold, 1, "late.raw")
            await cold.until_reached(stop)
            await delete(cold)
            await cold.until("it is retired", lambda: world.map().retired)
            stop.lifted.set()
    await cold.until("it is in use", lambda: not world.map().retired, 10)


@told()
async def test_deletions_in_a_pool_that_stays_in_use_do_not_read_all_records(world, cold):
    await trio.sleep(10)
    with cold.stopping(RootReader, "empty_pools", *world.nodes) as stop:
        await create(cold, 3)
        await delete(cold)
        await cold.mount.clone((await cold.mount.lookup(DISK)).id, SCRATCH)
        await cold.mount.catalog.vdis.delete(SCRATCH, 0)
        await trio.sleep(20)
        assert not stop.is_reached


@told()
async def test_a_cold_pool_is_deleted_only_once_it_is_unused(world, cold):
    session = await session_of(cold)
    await cold.pack()
    with pytest.raises(TerminalError, match=f"the pool of {DISK}"):
        await delete_pool(session, NAME)
    await cold.pause_packing()
    await cold.set_policy(NO_POOL)
    with pytest.raises(TerminalError, match="holds data"):
        await delete_pool(session, NAME)
    cold.set_packing()
    await cold.unpack()
    await pools.set_default(session, NAME)
    with pytest.raises(TerminalError, match="is the default"):
        await delete_pool(session, NAME)
    await pools.set_default(session, None)
    await delete_pool(session, NAME)
    await trio.sleep(10)
    assert (world.map().cold, await reasons(session)) == ({}, ())
    await cold.check_reads()


@told()
async def test_a_cold_pool_waits_for_the_trash_and_for_the_removal_of_packs(world, cold):
    session = await session_of(cold)
    await cold.pack()
    await delete(cold, DISK, keep_s=10)
    with pytest.raises(TerminalError, match="in the trash"):
        await delete_pool(session, NAME)
    await cold.until(
        "it is purged", lambda: not any(world.keys.trash in k for k in world.etcd.keys)
    )
    await delete_pool(session, NAME)
    assert not cold.stored()


@told()
async def test_the_name_of_a_deleted_pool_is_free_and_its_id_is_not(world, cold):
    session = await session_of(cold)
    for number in (POOL + 1, POOL + 2):
        assert (await pools.create_pool(session, "a", device_class="ssd", yes=True)).id == number
        await delete_pool(session, "a")
    assert not world.map().class_rules


@pytest.mark.parametrize(("step", "is_deleted"), [("_close", False), ("_remove", True)])
def test_a_pack_that_is_under_way_is_never_lost_with_its_pool(step, is_deleted, monkeypatch):
    async def story(world, cold):
        session, real = await session_of(cold), getattr(deletion, step)

        async def late(*arguments):
            stop.lifted.set()
            await trio.sleep(2)
            return await real(*arguments)

        monkeypatch.setattr(deletion, step, late)
        with cold.stopping(ShardClient, "_put", cold.members[0]) as stop:
            await cold.set_policy()
            await cold.until_reached(stop)
            await cold.pause_packing()
            await cold.set_policy(NO_POOL)
            if is_deleted:
                await delete_pool(session, NAME)
            else:
                with pytest.raises(TerminalError, match="holds data"):
                    await delete_pool(session, NAME)
                await cold.until("it is open", lambda: not world.map().cold[POOL].closed)
        assert bool(cold.stored()) != is_deleted
        await cold.check_copies()

    told()(story)()


@told()
async def test_an_interrupted_deletion_is_shown_and_can_be_repeated(world, cold):
    session = await session_of(cold)
    record = (await pools.pool_records(session))[POOL]
    cold.set(world.keys.cold_pool(POOL), replace(record, closed=1))
    assert "being deleted" in (await pools.get_status(session)).pools[0].problem
    with pytest.raises(UsageError, match="being deleted"):
        await pools.set_default(session, NAME)
    await delete_pool(session, NAME)
    assert world.map().deleted_cold == {POOL}


@told(code="3+2", nodes=5)
async def test_a_node_that_was_away_drops_the_shards_of_a_deleted_pool(world, cold):
    session = await session_of(cold)
    await cold.pack()
    async with cold.without(next(node for node in world.nodes if node not in cold.members)):
        await cold.unpack()
        await delete_pool(session, NAME)
        assert cold.cold_blocks()
    await cold.until("no shard is left", lambda: not cold.cold_blocks())
    await cold.check_reads()


@told()
async def test_a_cold_pool_stays_while_nobody_can_tell_what_a_group_names(world, cold):
    await create(cold, 1)
    async with cold.without(cold.node_of(*world.map().pools[1][0].sync)):
        with pytest.raises(UnreachableError, match="may hold data"):
            await delete_pool(await session_of(cold), NAME)


@told(code="1+1")
async def test_a_cold_pool_stays_for_the_quarantine_while_its_shards_are_out_of_reach(world, cold):
    await cold.pack()
    await cold.pause_packing()
    holders = cold.in_slot(0), cold.in_slot(1)
    (other,) = set(world.nodes).difference(holders)
    await cold.set_policy(NO_POOL)
    async with cold.without(*holders):
        cold.at(other).replica.store.quarantine(*cold.objects(other))
        with pytest.raises(TerminalError, match="quarantine"):
            await delete_pool(await session_of(cold), NAME)
