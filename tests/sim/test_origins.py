"""Blocks stay shared on new drives, and in families too large for a layout (I18)."""

from __future__ import annotations

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from fakes.drive import Drive
from sheepfs.core.cold_records import NO_POOL, ColdPolicy
from sheepfs.core.geometry import BLOCK_SIZE, data_object, layer_of, make_layer
from sim.packed_cluster import BLOCKS, DISK, GROUP, POOL, noise, told, with_packs
from sim.stored_blocks import data_blocks
from sim.test_shared_blocks import CLONES, clones_of_a_deleted_template
from sim.world import down
from storaged.replica import comparison
from storaged.replica.inventory import inventory
from storaged.replica.resync_from_peer import Transfer
from storaged.store.rows import NOTHING, Block, Patch, Write
from storaged.store.segments.record import Record
from storaged.store.segments.state import State
from storaged.store.store import Store
from storaged.store.tables import layout_of, sums_of
from storaged.store.waiting import ask, when_ready

pytestmark = [slow, pytest.mark.usefixtures("final_drops")]


def member(serial):
    return data_object(make_layer(100 + serial, 9, 3), 0)


def store_at(cold, node):
    return cold.at(node).replica.store


async def make(cold, nodes, rows, deleted=()):
    """Give nodes a family without the cost of real snapshots."""
    for node in nodes:
        store = store_at(cold, node)
        for row in rows:
            await cold.on(node, when_ready, store.write, row)
        for oid in deleted:
            await cold.on(node, when_ready, store.delete, oid)
        await cold.on(node, ask, store._segments.settle)


def heir(serial, parent, block):
    return Write(member(serial), block * BLOCK_SIZE, noise(serial), 1, 1, member(parent))


def template(blocks):
    return Write(member(0), 0, noise("template", blocks), 0, 1, NOTHING)


async def refill(world, cold, node):
    cold.set_recovery()
    with down(node):
        await node.replace_disk()
    await trio.sleep(10)
    await world.wait_whole()


async def check_equal(cold, source, node):
    assert cold.objects(node) == cold.objects(source)
    theirs, ours = (cold.at(each).replica.store for each in (source, node))
    for oid in cold.objects(node):
        assert await cold.on(node, comparison.digests, ours, oid) == sums_of(
            await cold.on(source, theirs.table, oid)
        )


def test_a_new_drive_shares_packs_and_unpacks_as_its_peers_do():
    async def story(world, cold):
        family, node = await clones_of_a_deleted_template(cold), world.nodes[2]
        await refill(world, cold, node)
        await family.until_stored_once()
        for name in CLONES:
            await cold.set_policy(POOL, name)
        await cold.until("it is packed", lambda: all(map(cold.packs_at, world.nodes)))
        await cold.pause_packing()
        await refill(world, cold, node)
        assert max(len(data_blocks(each.disk)) for each in world.nodes) <= len(CLONES)
        for name in CLONES:
            await cold.set_policy(NO_POOL, name)
        cold.set_packing()
        await cold.until("it is unpacked", lambda: not any(map(cold.packs_at, world.nodes)))
        await family.until_stored_once()

    with_packs(story)


@gate_cases("0-recovery", "3-adoption")
@pytest.mark.parametrize("way", ["recovery", "adoption"])
@pytest.mark.parametrize("kept", [0, 3, pytest.param(300, marks=in_soak)])
def test_blocks_of_over_255_layers_stay_shared(way, kept):
    async def story(world, cold):
        *sources, node = world.nodes
        hours = [heir(n, n - 1, n) for n in range(1, 300)]
        clones = [heir(300 + n, 299, n) for n in range(4)]
        await make(cold, sources, [template(1), *hours, *clones], [*map(member, range(300 - kept))])
        replica, peer = cold.at(node).replica, cold.id_of(sources[0])

        async def adopt(oid):
            await replica.resyncer.adopt(oid, peer, 1, 0, False, lambda: None)
            await replica.durability.flush()

        if way == "adoption":
            for oid in cold.objects(sources[0])[1:]:
                await cold.on(node, adopt, oid)
            await make(cold, [node], [])  # A checkpoint that this task began must end before it.
        else:
            await refill(world, cold, node)
        assert len(data_blocks(node.disk)) == BLOCKS + 304
        await check_equal(cold, sources[0], node)

    with_packs(story)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_layout_names_no_origin_that_is_no_ancestor(is_deleted):
    """Daemons of 31ff734b share blocks by the layout alone."""

    async def story(world, cold):
        *sources, node = world.nodes
        ours, cousin = member(400), member(299)
        # As after an unpacking. The cousin has written its own blocks, with equal checksums.
        blocks = {n: Block(noise(n), None, layer_of(member(n))) for n in range(299)}
        for source in sources:
            for row in (
                Write(cousin, 0, b"".join(map(noise, range(300))), 0, 1, NOTHING),
                heir(401, 299, 500),
                Patch(ours, 0, 0, 1, 0, blocks | {299: Block(holder=cousin)}),
            ):
                await cold.on(source, when_ready, store_at(cold, source)._segments.now.change, row)
        await make(cold, sources, [], [cousin] * is_deleted)
        await refill(world, cold, node)
        await check_equal(cold, sources[0], node)
        for each in sources[0], node:
            layout = layout_of(await cold.on(each, store_at(cold, each).table, ours))
            named = {
                n: layout.layers[source - 1] for n, source in enumerate(layout.sources) if source
            }
            assert named
            assert [n for n in named if named[n] != layer_of(member(n))] == []

    with_packs(story)


@told()
async def test_each_clone_of_a_large_family_takes_few_lookups_and_no_pages(world, cold):
    *sources, node = world.nodes
    clones, record, lookups = range(1, 121), State.record, []
    snapshots = [heir(n, 0, n % 40) for n in clones]
    rows = [template(40), *snapshots, *(heir(200 + n, n, 50) for n in clones)]
    await make(cold, sources, rows, [member(n) for n in (0, *clones)])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            State, "record", lambda self, name: lookups.append(self) or record(self, name)
        )
        await refill(world, cold, node)
    ours, theirs = (store_at(cold, each)._segments for each in (node, sources[0]))
    assert lookups.count(ours._state) <= 25 * len(clones)
    await cold.on(node, ask, ours.settle)
    assert ours.usage().data == theirs.usage().data
    assert ours.usage().tables <= 1.5 * theirs.usage().tables


@told()
async def test_a_new_copy_does_not_exist_until_it_is_whole(world, cold):
    *sources, node = world.nodes
    await make(cold, world.nodes, [template(40)])
    await make(cold, sources, [heir(1, 0, 5)])
    replica = cold.at(node).replica
    async with trio.open_nursery() as nursery:
        with cold.stopping(Transfer, "finish", node) as stop:
            nursery.start_soon(cold.on, node, replica.resyncer.resync, member(1))
            await cold.until_reached(stop)
            assert not replica.store.has(member(1))
            await make(cold, world.nodes, [], [member(0)])  # What it has counted on.
    await check_equal(cold, sources[0], node)


@told()
async def test_equal_blocks_of_other_origins_are_neither_shared_nor_repaired(world, cold):
    *sources, node = world.nodes
    await make(cold, world.nodes, [template(1), heir(1, 0, 5)])
    same = Write(member(1), 0, template(1).data, 1, 2)
    await make(cold, sources, [same, template(1)._replace(name=member(2))])
    replica = cold.at(node).replica
    await cold.on(node, replica.resyncer.resync, member(2))
    Drive(node.disk).rot(member(0))
    await cold.on(node, replica.resyncer.resync, member(1))
    found = [await cold.on(node, replica.store.check, member(n)) for n in range(3)]
    assert [each.is_good for each in found] == [False, True, True]


@told()
async def test_a_new_heir_repairs_the_block_that_it_shares(world, cold):
    *sources, node = world.nodes
    await make(cold, world.nodes, [template(4)])
    await make(cold, sources, [heir(1, 0, 5)])
    Drive(node.disk).rot(member(0), 2)
    await cold.on(node, cold.at(node).replica.resyncer.resync, member(1))
    assert store_at(cold, node).get(member(1)).blocks == 1
    await check_equal(cold, sources[0], node)


@told()
async def test_usage_counts_a_deleted_base_once_and_reads_no_slot(world, cold):
    node, layers = world.nodes[0], {layer_of(member(n)) for n in range(3)}
    discard = Write(member(2), 0, 10 * BLOCK_SIZE, 1, 2)
    await make(cold, [node], [template(40), heir(1, 0, 5), heir(2, 0, 50), discard], [member(0)])
    await make(cold, [node], [Write(member(1), 0, noise(0), 1, 2)])
    with pytest.MonkeyPatch.context() as patch:
        for name in "slot", "table":
            patch.delattr(Record, name)
        for charges, own in (True, 40), (False, 2):
            found = await cold.on(node, inventory, store_at(cold, node), layers, -1, 9, charges)
            assert found == [(member(1), 2, own, 40), (member(2), 2, 1, 31)]


@told()
async def test_a_pack_whose_blocks_are_all_overwritten_is_dropped(world, cold):
    await cold.pack()
    await cold.pause_packing()
    packs = cold.stored()
    await cold.write(0, noise(1, BLOCKS))
    vdi = (await cold.mount.lookup(DISK)).id
    cold.set(world.keys.cold_policy(vdi), ColdPolicy(POOL))
    cold.set_packing()
    await cold.until("it is dropped", lambda: not packs & cold.stored())
    await cold.check_copies()


@pytest.mark.parametrize("after", [False, True])
def test_a_census_sees_an_object_that_moves_to_quarantine_meanwhile(after):
    async def story(world, cold):
        await cold.pack()
        node, packs = cold.members[1], cold.stored()

        async def check_answer():
            answer = cold.at(node).tiering.census._answer
            assert (await cold.on(node, answer, GROUP, world.map().epoch, packs)).named == packs

        async with trio.open_nursery() as nursery:
            with cold.stopping(Store, "quarantined_packs", node, after=after) as stop:
                nursery.start_soon(check_answer)
                await cold.until_reached(stop)
                await cold.on(
                    node, when_ready, store_at(cold, node).quarantine, *cold.objects(node)
                )
        await check_answer()

    with_packs(story)
