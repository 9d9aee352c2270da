"""Stories about shards that are damaged, missing, or not where the map expects them."""

import re
from contextlib import suppress

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.admin.cold import pools
from sheepfs.admin.cold.shard_check import check_shards
from sheepfs.admin.health.health import get_recovery
from sheepfs.admin.nodes import nodes
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.core.errors import TerminalError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.runtime.callbacks import OperationError, read_bytes
from sim.directories import remove_file
from sim.outages import sheepctl
from sim.packed_cluster import BLOCKS, DISK, told, with_packs, within
from sim.test_accepted_losses import succeed
from sim.test_packing_stories import HEADER_BLOCKS, count_calls
from sim.test_unused_pools import reasons, session_of
from sim.world import down
from storaged.cold import shard_watch
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_quarantine import PREFIX
from storaged.cold.shard_recovery import OFFER_AFTER_S, ShardRecovery
from storaged.cold.shard_repair import ShardRepair
from storaged.cold.shard_search import up_nodes
from storaged.cold.shards import ShardName
from storaged.scrub.schedule import Kind
from storaged.store.disk import make_directory, read_if_good

pytestmark = slow


class Shards:
    """Those of the only pack."""

    def __init__(self, cold):
        (pack,) = cold.stored()
        self.cold = cold
        self.names = [ShardName(0, pack, slot) for slot in range(len(cold.slots))]
        self.paths = [name.path for name in self.names]
        self.files = self.at_home()

    def at_home(self):
        return [read_if_good(self.cold.in_slot(n).disk, path) for n, path in enumerate(self.paths)]

    def rot(self, slot, page):
        self.cold.in_slot(slot).disk.rot(self.paths[slot], (HEADER_BLOCKS + page) * BLOCK_SIZE)

    def remove(self, slot):
        remove_file(self.cold.in_slot(slot).disk, self.paths[slot])

    def move(self, slot, node, prefix=""):
        self.remove(slot)
        parts = (prefix + self.paths[slot]).split("/")
        for depth in range(1, len(parts)):
            make_directory(node.disk, "/".join(parts[:depth]))
        fd = node.disk.open("/".join(parts), create=True)
        node.disk.pwrite(fd, self.files[slot], 0)
        node.disk.close(fd)
        node.disk.syncfs()

    async def until_whole(self):
        cold = self.cold
        cold.set_recovery()

        def is_whole():
            count = sum(n.disk.exists(path) for n in cold.world.nodes for path in self.paths)
            return self.at_home() == self.files and count == len(self.paths)

        await cold.until("each shard is good, and only in its slot", is_whole)
        await until_health(cold, lambda said: re.fullmatch(r"(node \d is draining)?", said))


async def packed_and_paused(cold):
    await cold.pack()
    cold.set_recovery(paused=True, out_after_s=600.0)
    await cold.pause_packing()
    return Shards(cold)


async def until_health(cold, condition):
    with trio.move_on_after(60):
        while not condition(said := "\n".join(await reasons(await session_of(cold)))):
            await trio.sleep(0.5)
    assert condition(said), said


def outsider(cold):
    return next(n for n in cold.world.nodes if cold.id_of(n) not in [s.node for s in cold.slots])


async def readable(cold):
    found = set()
    async with cold.attached() as volume:
        for at in range(0, BLOCKS * BLOCK_SIZE, BLOCK_SIZE):
            with suppress(OperationError):
                data = await read_bytes(volume, at, BLOCK_SIZE)
                assert data == cold.content[DISK][at : at + BLOCK_SIZE]
                found.add(at // BLOCK_SIZE)
    return found


async def drain_and_remove(cold, node):
    session, number = await session_of(cold), cold.id_of(node)
    with within(100, "the removal"):
        await nodes.empty(session, cold.world.map(), [number])
        await nodes.remove(session, number)


async def checked(cold, deep=False):
    vdi, oids = await cold.mount.lookup(DISK), cold.objects(cold.members[0])
    return str(await check_shards(await session_of(cold), vdi, oids, deep) or "")


@told()
async def test_damage_in_different_places_of_all_shards_is_read_around_and_repaired(world, cold):
    shards = await packed_and_paused(cold)
    shards.rot(0, -HEADER_BLOCKS)
    shards.rot(1, 1)
    cold.in_slot(2).disk.make_unreadable(shards.paths[2], (HEADER_BLOCKS + 2) * BLOCK_SIZE)
    await cold.check_reads()
    assert (await nodes.look_without(await session_of(cold), [cold.slots[0].node])).stopped
    await shards.until_whole()


@told()
async def test_a_deep_scrub_finds_damage_that_the_page_cache_hides(world, cold):
    shards, node = await packed_and_paused(cold), cold.in_slot(2)
    drop_cache, hidden = node.disk.drop_cache, node.disk.open(shards.paths[2])

    def reveal(fd):
        if node.disk._file(fd) is node.disk._file(hidden) and shards.at_home() == shards.files:
            shards.rot(2, 0)
        drop_cache(fd)

    node.disk.drop_cache = reveal
    cold.at(node).scrubber.start([Kind.DEEP])
    await until_health(cold, lambda said: "1 damaged shards" in said)


@told()
async def test_a_deep_check_reads_the_parity(world, cold):
    shards = await packed_and_paused(cold)
    shards.rot(2, 5)
    assert "shard 2" in await checked(cold, deep=True)
    await shards.until_whole()
    assert not await checked(cold, deep=True)


@pytest.mark.parametrize(("page", "lost"), [(2, set()), (1, {1, 5})])
def test_a_drain_loses_nothing_that_could_be_read(page, lost):
    async def story(world, cold):
        shards = await packed_and_paused(cold)
        shards.rot(0, 1)
        shards.rot(1, page)
        shards.rot(2, 6)
        cold.set_recovery()
        with down(leaving := cold.in_slot(0)):
            await drain_and_remove(cold, leaving)
            assert await readable(cold) == set(range(BLOCKS)) - lost
            assert leaving.disk.exists(PREFIX + shards.paths[0]) == bool(lost)

    with_packs(story, nodes=4)


@told(nodes=4)
async def test_a_moved_shard_stays_until_its_successor_is_verified(world, cold):
    shards, leaving = await packed_and_paused(cold), cold.in_slot(0)
    shards.rot(1, 3)
    cold.set_recovery()
    with cold.stopping(ShardRepair, "release", leaving) as stop:
        await nodes.drain(await session_of(cold), [cold.id_of(leaving)])
        await cold.until_reached(stop)
        shards.rot(0, 3)
    await shards.until_whole()


@gate_cases("True-swapped", "False-quarantine")
@pytest.mark.parametrize("where", ["swapped", "outside", "quarantine"])
@pytest.mark.parametrize("is_read", [True, False])
def test_shards_are_found_wherever_they_lie(where, is_read, monkeypatch):
    monkeypatch.setattr(shard_watch, "REST_FACTOR", 0)  # A STATUS during a rest does not look.

    async def story(world, cold):
        shards = await packed_and_paused(cold)
        for slot in (0, 2):
            node = cold.in_slot(2 - slot) if where == "swapped" else outsider(cold)
            shards.move(slot, node, PREFIX * (where == "quarantine"))
        shards.remove(1)
        if is_read:
            await cold.check_reads()
        assert await reasons(await session_of(cold))
        await shards.until_whole()

    with_packs(story, nodes=4)


@told(nodes=4)
async def test_a_node_with_the_shards_of_others_is_not_empty(world, cold):
    await cold.pack()
    session, node = await session_of(cold), outsider(cold)
    await nodes.empty(session, world.map(), [number := cold.id_of(node)])
    shards = await packed_and_paused(cold)
    for slot in (0, 1):
        shards.move(slot, node)
    with pytest.raises(TerminalError, match="not taken over"):
        await nodes.remove(session, number)
    assert (await nodes.look_without(session, [number])).stopped
    cold.set_recovery()
    with down(node):
        await drain_and_remove(cold, node)
        await cold.check_reads()


@told(nodes=5)
async def test_reads_of_a_lost_pack_ask_each_outsider_once(world, cold):
    shards = await packed_and_paused(cold)
    shards.remove(1)
    shards.remove(2)
    with pytest.MonkeyPatch.context() as patch:
        calls = count_calls(patch, ShardClient, "has_any")
        assert await readable(cold) == {0, 1, 2, 3, 8, 9, 10, 11}
    assert len(calls) <= 2 * len(cold.members)
    await until_health(cold, lambda said: "1 packs of cold data are lost" in said)


@told()
async def test_a_shard_that_vanishes_is_missed_by_every_report(world, cold):
    shards, session = await packed_and_paused(cold), await session_of(cold)
    other, _, lacking = (slot.node for slot in cold.slots)
    assert not await reasons(session)
    shards.remove(2)
    await trio.sleep(1)
    after = await nodes.look_without(session, [other])
    assert (bool(after.stopped), after.may_change) == (True, True)
    assert not (await nodes.look_without(session, [lacking])).stopped
    await until_health(cold, lambda said: f"node {lacking} lacks 1 shards" in said)
    assert (await get_recovery(session)).whole.objects_left == 1
    assert (await pools.get_status(session, with_sizes=False)).pools[0].survives.nodes == 0
    assert not (await ClusterCheck(cold.mount).run()).clean
    assert f"shard 2 on node {lacking} is missing" in await checked(cold)
    await shards.until_whole()
    assert (await get_recovery(session)).whole is None
    assert (await ClusterCheck(cold.mount).run()).clean


@told()
async def test_a_node_that_has_not_counted_its_shards_is_not_relied_on(world, cold):
    await cold.pack()
    session, node = await session_of(cold), cold.in_slot(2)
    with cold.stopping(ShardRecovery, "_count", node):
        async with cold.without(node, cleanly=True):
            pass
        await world.wait_whole()
        await until_health(cold, lambda said: said.startswith("1 nodes are still counting"))
        assert (await nodes.look_without(session, [cold.slots[0].node])).stopped
    await until_health(cold, lambda said: not said)


@told()
async def test_a_check_waits_a_while_for_a_node_that_counts_its_shards(world, cold):
    async def check():
        assert (await ClusterCheck(cold.mount).run()).clean

    await cold.pack()
    node = cold.in_slot(2)
    async with trio.open_nursery() as nursery:
        with cold.stopping(ShardRecovery, "_count", node):
            async with cold.without(node, cleanly=True):
                pass
            await world.wait_whole()
            with pytest.MonkeyPatch.context() as patched:
                patched.setattr("sheepfs.admin.repair.cluster_check.COUNTING_S", 5)
                assert "still counting" in (await ClusterCheck(cold.mount).run()).shards[0]
            nursery.start_soon(check)
            await trio.sleep(10)


@told()
async def test_a_dead_node_is_needed_if_another_lacks_shards(world, cold):
    shards, session = await packed_and_paused(cold), await session_of(cold)
    dead = cold.slots[0].node
    async with cold.without(cold.in_slot(0)):
        shards.remove(1)
        await until_health(cold, lambda said: "1 packs of cold data cannot be read" in said)
        with pytest.raises(TerminalError, match="--accept-loss"):
            await nodes.remove(session, dead)
        code, said = await sheepctl(world, f"node remove {dead} --dry-run")
        assert (code, "other nodes lack shards" in said) == (1, True), said
        await succeed(world, f"node remove {dead} --dry-run --accept-loss")
        await nodes.remove(session, dead, accept_loss=True)
        await until_health(cold, lambda said: "1 packs of cold data are lost" in said)


@told()
async def test_nodes_that_cannot_swap_shards_do_not_keep_each_other_busy(world, cold):
    shards = await packed_and_paused(cold)
    for slot in (0, 2):
        shards.move(slot, cold.in_slot(2 - slot))
    for node in world.nodes:
        cold.at(node).scrubber.start([Kind.LIGHT])
    await until_health(cold, lambda said: "lacks 1 shards" in said)
    await trio.sleep(OFFER_AFTER_S - 5)
    with pytest.MonkeyPatch.context() as patch:
        listings = count_calls(patch, ShardRecovery, "_count")
        for _ in range(60):
            await trio.sleep(1)
            assert len(listings) < 50
    await shards.until_whole()


@told(nodes=4)
async def test_a_check_excuses_a_voted_out_node_only_if_the_other_shards_are_good(world, cold):
    shards, away = await packed_and_paused(cold), cold.slots[0].node
    async with cold.without(cold.in_slot(0)):
        await cold.until("it is down", lambda: away not in up_nodes(world.map()))
        assert not await checked(cold)
        shards.remove(1)
        assert f"shard 0 on node {away} is out of reach" in await checked(cold)


@told()
async def test_shards_may_come_and_go_in_a_stripe_that_a_restored_map_lacks(world, cold):
    await cold.pack()
    ((number, pool),) = world.map().cold.items()
    shards, group = cold.at(cold.members[0]).shards, (number, len(pool.stripes))
    shards.server.store._surprises.append((group, False))
    shards.status()
    await cold.until("it has looked", lambda: not shards._to_count)
    assert await shards.settle(*group)
    await cold.check_reads()
