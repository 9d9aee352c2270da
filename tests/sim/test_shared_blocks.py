"""A node stores each live block once, whatever is deleted, repaired, recovered or packed (I18).

Blocks are counted by their content, in whichever files they lie.
"""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.drive import Drive
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.core.cold_records import NO_POOL
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.names import split_name
from sheepfs.core.records import QuarantineRecord
from sheepfs.runtime.callbacks import completion
from sim.directories import copy_of
from sim.packed_cluster import BLOCKS, DISK, POOL, noise, told, with_packs
from sim.stored_blocks import data_blocks
from sim.world import down
from storaged.recovery.recovery import Recovery
from storaged.store.waiting import when_ready

pytestmark = slow

CLONES = [f"c{number}.raw" for number in range(4)]


def blocks_of(data):
    pieces = (bytes(data[at : at + BLOCK_SIZE]) for at in range(0, len(data), BLOCK_SIZE))
    return {piece for piece in pieces if any(piece)}


class Family:
    def __init__(self, cold):
        self.cold, self.mount, self.nodes = cold, cold.mount, cold.world.nodes
        self.written = blocks_of(cold.content[DISK])
        self.hour = 0
        cold.set_recovery(out_after_s=600)
        cold.set(cold.world.keys.setting("quarantine"), QuarantineRecord(keep_s=30))

    async def write(self, block, name=DISK, count=1):
        data = noise(len(self.written), count)
        self.written |= blocks_of(data)
        await self.cold.write(block * BLOCK_SIZE, data, name)

    async def delete(self, *names):
        for name in names:
            disk, tag = split_name(name)
            catalog = self.mount.catalog
            await (catalog.snapshots.delete(disk, tag, 0) if tag else catalog.vdis.delete(disk, 0))
            del self.cold.content[name]

    async def hours(self, count, keep=4):
        for _ in range(count):
            self.hour += 1
            await self.mount.snapshot((await self.mount.lookup(DISK)).id, f"h{self.hour}")
            self.cold.content[f"v@h{self.hour}.raw"] = self.cold.content[DISK].copy()
            await self.write(self.hour % (len(self.cold.content[DISK]) // BLOCK_SIZE))
            if self.hour > keep:
                await self.delete(f"v@h{self.hour - keep}.raw")
            await trio.sleep(0.5)

    async def clone(self):
        for number, name in enumerate(CLONES):
            await self.mount.clone((await self.mount.lookup(DISK)).id, name)
            self.cold.content[name] = self.cold.content[DISK].copy()
            await self.write(number, name)

    def found(self, node):
        """Yield place, number and content of each block of a guest on a node's disk."""
        for spot, (number, block) in data_blocks(node.disk).items():
            if block in self.written:
                yield spot, number, block

    def stored(self, node):
        return Counter(block for _, _, block in self.found(node))

    @property
    def live(self):
        return Counter(set().union(*map(blocks_of, self.cold.content.values())))

    async def until_stored_once(self, seconds=20):
        live = self.live
        with trio.move_on_after(seconds):
            while any(self.stored(node) != live for node in self.nodes):
                await trio.sleep(1)
        for node in self.nodes:
            stored = self.stored(node)
            assert ((stored - live).total(), (live - stored).total()) == (0, 0), node.name
        await self.check()

    async def check(self):
        await self.cold.check_reads()
        for node in self.nodes:
            store = self.cold.at(node).replica.store
            for oid in self.cold.objects(node):
                assert (await self.cold.on(node, store.check, oid)).is_good, node.name


async def clones_of_a_deleted_template(cold):
    family = Family(cold)
    await family.clone()
    await family.delete(DISK)
    await trio.sleep(2)
    await family.until_stored_once()
    return family


@told()
async def test_retention_keeps_each_block_once(world, cold):
    family = Family(cold)
    await family.write(BLOCKS, count=48)
    await family.hours(4)
    for _ in range(4):
        await family.hours(10)
        await family.until_stored_once()
    await family.delete(*reversed(cold.content))
    await family.until_stored_once()
    assert not any(Drive(node.disk).objects() for node in world.nodes)


@told()
async def test_what_all_clones_overwrite_or_discard_of_their_template_is_freed(world, cold):
    family = await clones_of_a_deleted_template(cold)
    for name in CLONES:
        await family.write(5, name)
        async with cold.attached(name) as volume:
            await volume.punch(8 * BLOCK_SIZE, 4 * BLOCK_SIZE)
            await completion(volume.flush)
        cold.content[name][8 * BLOCK_SIZE : 12 * BLOCK_SIZE] = bytes(4 * BLOCK_SIZE)
    await family.until_stored_once()
    await family.delete(*CLONES[1:])
    await family.until_stored_once()


@told()
async def test_a_new_drive_shares_what_its_peers_share(world, cold):
    family = await clones_of_a_deleted_template(cold)
    cold.set_recovery()
    with down(world.nodes[2]):
        await world.nodes[2].replace_disk()
    await trio.sleep(10)
    await world.wait_whole()
    await family.until_stored_once()


@told()
async def test_a_power_cut_in_a_recovery_multiplies_nothing(world, cold):
    family, node = await clones_of_a_deleted_template(cold), world.nodes[2]
    cold.set_recovery()
    with cold.stopping(Recovery, "_resync_group", node, after=True) as stop:
        with down(node):
            await node.replace_disk()
        await cold.until_reached(stop)
        with down(node):
            await node.kill(power=True)
    await trio.sleep(10)
    await world.wait_whole()
    await family.until_stored_once()


@told()
async def test_a_recovery_counts_retired_bases_and_leaves_room_beside_them(world, cold):
    family, node = await clones_of_a_deleted_template(cold), world.nodes[2]
    cold.set_recovery(paused=True)
    with down(node):
        await node.replace_disk()
    await trio.sleep(20)
    assert cold.at(node).recovery.progress.status(0)["bytes_left"] >= len(family.live) * BLOCK_SIZE
    store, floors = cold.at(node).replica.store, set()
    space = store._directory.space
    real = store.check_room

    def check(need_bytes, floor=0):
        floors.update([floor] if need_bytes else [])
        return real(need_bytes, floor)

    store.check_room = check
    cold.set_recovery()
    await world.wait_whole()
    assert floors == {space.recovery_floor} != {0}


@gate_cases("2")
@pytest.mark.parametrize("hours", [2, 9])
def test_a_node_that_missed_deletions_multiplies_nothing(hours):
    async def story(world, cold):
        family, node = Family(cold), cold.members[2]
        await family.write(BLOCKS, count=48)
        await family.clone()
        await family.hours(6)
        async with cold.without(node):
            await family.delete(*CLONES)
            await family.hours(hours)
        await world.wait_whole()
        # Its peers have merged bases that it keeps for its quarantine.
        assert max(family.stored(node).values()) <= 2
        assert family.stored(node).total() <= 1.25 * len(family.written)
        await family.check()
        await family.hours(5)
        await family.until_stored_once(200)

    with_packs(story)


@gate_cases("False-True", "True-False")
@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("is_gone", [False, True])
def test_one_repair_serves_all_clones(is_deleted, is_gone):
    async def story(world, cold):
        family, node = Family(cold), cold.members[2]
        await family.clone()
        await family.delete(*[DISK] * is_deleted)
        await trio.sleep(2)
        spot = next(spot for spot, number, _ in family.found(node) if number == 9)
        with down(node):
            await node.stop()
            if not is_gone:
                node.disk.rot(*spot)
            else:
                Drive(node.disk).lose(min(Drive(node.disk).objects()))  # The blocks' owner.
        await trio.sleep(5)
        await world.wait_whole()
        for oid in reversed(cold.objects(cold.members[0])):
            await cold.on(node, cold.at(node).replica.trust.repair, oid)
        await family.until_stored_once()

    with_packs(story)


@told()
async def test_what_is_restored_from_quarantine_is_shared_again(world, cold):
    family = await clones_of_a_deleted_template(cold)
    for node in world.nodes:
        store = cold.at(node).replica.store
        for oid in cold.objects(node):
            remove = store.quarantine if node is world.nodes[0] else store.delete
            await cold.on(node, when_ready, remove, oid)
    await trio.sleep(10)
    assert len(await ClusterCheck(cold.mount).restore()) == len(CLONES)
    await family.until_stored_once(200)


async def start_first_with(world, cold, stale, old):
    others = [node for node in cold.members if node is not stale]
    with down(*others):
        with down(stale):
            for node in world.nodes:
                await node.kill(power=False)
            stale.disk = old
        await trio.sleep(3)
    await trio.sleep(10)
    await world.wait_whole()
    assert cold.at(stale).replica.counters.restored_objects


@told()
async def test_an_old_directory_that_starts_first_shares_what_it_adopts(world, cold):
    stale = cold.members[0]
    await trio.sleep(10)
    old = copy_of(stale.disk)
    family = await clones_of_a_deleted_template(cold)
    await start_first_with(world, cold, stale, old)
    await family.until_stored_once()


@pytest.mark.parametrize("count", [BLOCKS // 2, BLOCKS])
def test_an_old_copy_of_a_deleted_template_makes_way_for_its_later_blocks(count):
    async def story(world, cold):
        stale, family = cold.members[0], Family(cold)
        await trio.sleep(10)
        old = copy_of(stale.disk)
        await family.write(0, count=count)
        await family.clone()
        await family.delete(DISK)
        await trio.sleep(2)
        await start_first_with(world, cold, stale, old)
        stored = family.stored(stale)
        assert {stored[block] for block in family.live} == {1}
        await family.check()

    with_packs(story)


@told()
async def test_a_template_is_packed_though_its_oldest_clone_has_overwritten_most(world, cold):
    family = await clones_of_a_deleted_template(cold)
    async with cold.attached(CLONES[0]) as volume:
        await volume.punch(0, 15 * BLOCK_SIZE)
    for name in CLONES:
        await cold.set_policy(POOL, name)
    await cold.until("it is packed", lambda: all(len(family.stored(n)) <= 4 for n in world.nodes))


@told()
async def test_a_deleted_template_is_packed_once_and_unpacked_once(world, cold):
    family = await clones_of_a_deleted_template(cold)
    for name in CLONES:
        await cold.set_policy(POOL, name)
    await cold.until("it is packed", lambda: all(len(family.stored(n)) <= 4 for n in world.nodes))
    assert len(cold.stored()) == 1
    await family.check()
    for name in CLONES:
        await cold.set_policy(NO_POOL, name)
    await cold.until("it is unpacked", lambda: not any(map(cold.packs_at, world.nodes)))
    await family.until_stored_once()


@gate_cases("True")
@pytest.mark.parametrize("power", [False, True])
def test_a_node_may_die_at_any_time_of_a_sweep(power):
    async def story(first, world, cold):
        family, node = Family(cold), cold.members[2]
        await family.write(BLOCKS, count=48)
        await family.hours(2, keep=99)
        for calls in range(first, 200, 34):
            await family.hours(5, keep=99)
            node.process.calls_left = calls
            with down(node):
                await family.delete(*list(cold.content)[1:-2])
                await trio.sleep(1)
                await node.kill(power=power)
            assert family.stored(node) >= family.live
            await trio.sleep(5)
            await world.wait_whole()
            assert not cold.at(node).replica.counters.pulled_bytes, "it has lost nothing"
            await family.check()
        await family.delete(*list(cold.content)[1:])
        await family.until_stored_once(200)

    with_packs(partial(story, 5 + 17 * power))
