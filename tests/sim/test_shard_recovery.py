"""Stories about the shards of a cold pool: moves, rebuilds, scrubbing, and random faults."""

from __future__ import annotations

import pytest
import trio

from e2e.soak import SOAK, gate_cases, slow
from sheepfs.core.errors import RetryableError, UsageError
from sheepfs.core.records import RecoveryRecord
from sheepfs.core.wire import Op
from sim.cold_pool import OUT_AFTER_S, POOL, with_cold_pool
from sim.stories import cut_off
from sim.world import down
from storaged.cold import shard_recovery, shard_server
from storaged.cold.shards import ShardName
from storaged.scrub.schedule import Kind
from storaged.store.disk import DiskSpace

pytestmark = slow


async def store_some(world, cold):
    return [await cold.store(world.nodes[number % 2]) for number in range(3)]


def pause(world, cold, is_paused=True):
    setting = RecoveryRecord(out_after_s=OUT_AFTER_S, paused=is_paused)
    cold.set(world.keys.setting("recovery"), setting)


@gate_cases("2+1-4", "1+2-5")
@pytest.mark.parametrize(("code", "nodes"), [("2+1", 4), ("1+2", 5), ("3+2", 7)])
def test_the_shards_of_m_dead_nodes_are_rebuilt_and_leave_them_when_they_return(code, nodes):
    async def story(world, cold):
        await store_some(world, cold)
        dead = [cold.in_slot(index) for index in range(int(code[-1]))]
        with down(*dead):
            for node in dead:
                await node.kill(power=True)
            with pytest.raises(RetryableError):
                await cold.store(cold.in_slot(2))
            await cold.until(cold.is_whole)
            assert not cold.lacking()
            await cold.store(cold.in_slot(0))
        await world.wait_whole()
        await cold.settled()

    with_cold_pool(story, code, nodes)


def test_a_rebuild_of_shards_leaves_a_tenth_of_the_drive():
    async def story(world, cold):
        def set_free(gib):
            for node in world.nodes:
                node.disk.space = lambda: DiskSpace(100 << 30, gib << 30)

        await store_some(world, cold)
        set_free(10)
        await trio.sleep(15)  # A node reads its drive's size when the leader polls it.
        with down(dead := cold.in_slot(0)):
            await dead.kill(power=True)
            await trio.sleep(OUT_AFTER_S + 15)
            assert not cold.is_whole()
            set_free(12)
            await cold.until(cold.is_whole)

    with_cold_pool(story, "2+1", 4)


def test_a_drained_node_keeps_its_shards_until_they_have_moved(monkeypatch):
    monkeypatch.setattr(shard_server, "LISTED", 2)

    async def story(world, cold):
        packs = await store_some(world, cold)
        leaving = cold.in_slot(1)
        number = cold.id_of(leaving)
        pause(world, cold)
        await trio.sleep(1)
        cold.wish(leaving, removed=True)
        await trio.sleep(5)
        assert cold.stripes[0].slots[1].former == number
        assert all(cold.has(leaving, ShardName(0, pack, 1)) for pack in packs)
        assert "paused" in cold.services[cold.in_slot(1).name].shards.waits()[0]
        pause(world, cold, is_paused=False)
        with down(leaving):
            await cold.until(lambda: number not in world.map().nodes)
            assert cold.is_whole()
            assert not cold.lacking()

    with_cold_pool(story)


def test_a_pack_by_an_older_map_is_refused_once_a_slot_has_moved():
    async def story(world, cold):
        epoch, (pack, files) = world.map().epoch, cold.new_pack()
        staying, leaving = cold.in_slot(0), cold.in_slot(1)
        cold.wish(leaving, draining=True)
        await cold.until(lambda: cold.in_slot(1) is not leaving and cold.is_whole())
        for slot, node in enumerate((staying, leaving)):
            server = cold.services[node.name].shards.server
            with pytest.raises(RetryableError):
                await server.put(ShardName(0, pack, slot), files[slot], epoch)
            with pytest.raises(RetryableError):
                await server.names(POOL, 0, world.map().epoch + 1)
        with pytest.raises(RetryableError):
            await server.put(ShardName(0, pack, 0), files[0], world.map().epoch)

    with_cold_pool(story)


def test_a_half_stored_pack_blocks_no_slot():
    async def story(world, cold):
        await store_some(world, cold)
        pack, files = cold.new_pack()
        server = cold.services[cold.in_slot(0).name].shards.server
        await server.put(ShardName(0, pack, 0), files[0], world.map().epoch)
        with down(node := cold.in_slot(2)):
            await node.replace_disk()
        await cold.settled()

    with_cold_pool(story)


def test_a_rebuild_waits_for_a_node_that_may_have_the_missing_shard():
    async def story(world, cold):
        first, *others = await store_some(world, cold)
        lost, rotten, unreachable, spare = *map(cold.in_slot, (0, 1, 2)), cold.spare()
        cold.rot(rotten, ShardName(0, first, 1))
        handlers = cold.services[unreachable.name].server.handlers
        answer = handlers[Op.SHARD_LIST]
        handlers[Op.SHARD_LIST] = lambda client, header, _: client.refuse(header, RetryableError())
        with down(lost):
            await lost.kill(power=True)
            await cold.until(lambda: all(cold.has(spare, ShardName(0, p, 0)) for p in others))
            await trio.sleep(3)
            assert not cold.stripes[0].slots[0].is_filled
            handlers[Op.SHARD_LIST] = answer
            await cold.until(lambda: cold.is_whole() and not cold.lacking())

    with_cold_pool(story, "2+2", 5)


def test_a_move_waits_for_its_former_node_if_only_that_can_complete_a_pack():
    async def story(world, cold):
        first, *others = await store_some(world, cold)
        leaving, spare = cold.in_slot(0), cold.spare()
        cold.rot(cold.in_slot(1), ShardName(0, first, 1))
        with down(leaving):
            await leaving.kill(power=False)
            cold.wish(leaving, draining=True)
            await cold.until(lambda: all(cold.has(spare, ShardName(0, p, 0)) for p in others))
            await trio.sleep(3)
            assert "does not answer" in cold.services[spare.name].shards.waits()[0]
        await cold.settled()

    with_cold_pool(story)


def test_old_files_in_a_slot_that_comes_back_are_verified():
    async def story(world, cold):
        name = ShardName(0, (await store_some(world, cold))[0], 0)
        first = cold.in_slot(0)
        with down(first):
            await first.kill(power=False)
            await cold.until(cold.is_whole)
            cold.rot(first, name)
            cold.rotten.clear()
            cold.wish(cold.in_slot(0), draining=True)
        await cold.until(lambda: cold.in_slot(0) is first)
        await cold.settled()

    with_cold_pool(story)


def test_a_pack_of_another_code_is_refused():
    async def story(world, cold):
        cold.code = "1+2"
        with pytest.raises(UsageError, match=r"code 2\+1"):
            await cold.store(world.nodes[0])

    with_cold_pool(story)


def test_with_more_than_m_nodes_gone_nothing_counts_as_rebuilt():
    async def story(world, cold):
        await store_some(world, cold)
        gone = cold.in_slot(0), cold.in_slot(1)
        with down(*gone):
            for node in gone:
                await node.kill(power=True)
            await trio.sleep(3 * OUT_AFTER_S)
            assert [slot.is_filled for slot in cold.stripes[0].slots] == [False, False, True]
        await world.wait_whole()
        await cold.settled()

    with_cold_pool(story, nodes=5)


@pytest.mark.parametrize("kind", Kind)
def test_scrubbing_restores_a_shard(kind):
    async def story(world, cold):
        node, name = cold.in_slot(2), ShardName(0, (await store_some(world, cold))[1], 2)
        cold.rot(node, name)
        if kind is Kind.LIGHT:
            node.disk.unlink(name.path)
        await trio.sleep(3)
        assert cold.lacking() == {name}
        cold.services[node.name].scrubber.start([kind])
        await cold.settled()

    with_cold_pool(story)


def test_a_settled_pool_is_idle():
    async def story(world, cold):
        await store_some(world, cold)
        epoch, asked = world.map().epoch, []
        for services in cold.services.values():
            services.server.handlers[Op.SHARD_LIST] = lambda *request: asked.append(request)
        await trio.sleep(2 * shard_recovery.LONGEST_RETRY_S)
        assert (world.map().epoch, asked) == (epoch, [])

    with_cold_pool(story, nodes=3)


async def bring_a_fault(world, cold):
    rng = world.rng
    node = rng.choice(world.nodes)
    fault = rng.choice(("away", "crash", "blackout", "cut", "drain", "replace"))
    world.history.say("FAULT", f"{fault} {node.name}")
    if fault == "away":
        with down(node):
            await node.kill(power=rng.random() < 0.5)
            await trio.sleep(rng.choice((1, OUT_AFTER_S + 6)))
    elif fault == "crash" and node.is_up:
        with down(node):
            node.process.calls_left = rng.randrange(30)
            with trio.move_on_after(2):
                await node.ended()
            await node.kill(power=rng.random() < 0.5)
    elif fault == "blackout":
        with down(*world.nodes):
            for each in world.nodes:
                await each.kill(power=True)
    elif fault == "cut":
        cut_off(world, node.name, rng.choice([n.name for n in world.nodes if n is not node]))
        await trio.sleep(3)
        world.network.repair()
    elif fault == "drain":
        cold.wish(node, draining=True)
        await trio.sleep(rng.choice((0.02, 0.05, 2)))
        cold.wish(node)
    elif fault == "replace":
        await world.wait_whole()
        await cold.until(cold.is_whole)
        with down(node):
            await node.replace_disk()
        await world.wait_whole()


@pytest.mark.parametrize("seed", range(100 if SOAK else 2))
def test_no_stored_pack_loses_a_shard_under_random_faults(seed):
    async def story(world, cold):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cold.keep_storing)
            for _ in range(5):
                await trio.sleep(world.rng.choice((0.05, 1, 3)))
                await bring_a_fault(world, cold)
            await cold.until(lambda: len(cold.named) > 3)
            nursery.cancel_scope.cancel()
        await world.wait_whole()
        await cold.settled()

    code, nodes = (("2+1", 4), ("1+2", 4), ("3+2", 6))[seed % 3]
    with_cold_pool(story, code, nodes, seed)
