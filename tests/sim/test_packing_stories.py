"""Stories about what users and operators see of packed data, in good times and bad."""

from __future__ import annotations

import errno
from random import Random

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.core.cold_records import NO_POOL
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.records import NodeWish, QuarantineRecord
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import OperationError, read_bytes
from sim.directories import copy_of, remove_file
from sim.packed_cluster import BLOCKS, DISK, noise, told, within
from sim.promises import QUIET
from sim.stored_blocks import data_blocks
from sim.world import down
from storaged.cold.pack_format import CHUNK_BLOCKS
from storaged.cold.shard_server import ShardServer
from storaged.cold.tiering import Tiering
from storaged.recovery.recovery import Recovery
from storaged.replica import diskwork

pytestmark = [slow, pytest.mark.usefixtures("final_drops")]

HEADER_BLOCKS = 3
"""Of each shard. Packs are tiny here, so they would outweigh the data."""


async def status(cold, node):
    return await cold.mount.router.links[cold.id_of(node)].call_json(Op.STATUS)


def count_calls(patch, owner, name):
    calls, method = [], getattr(owner, name)

    def counted(*arguments):
        calls.append(name)
        return method(*arguments)

    patch.setattr(owner, name, counted)
    return calls


@told()
async def test_a_write_of_part_of_a_packed_block_keeps_the_rest(world, cold):
    await cold.pack()
    await cold.write(BLOCK_SIZE + 512, b"a" * 512)
    await cold.write(4 * BLOCK_SIZE - 512, b"b" * 1024)
    await cold.check_reads()
    await cold.check_copies()


def two_shard_nodes(world, cold):
    """Of four nodes with a shard each, return two without which the group still takes writes."""
    return [cold.members[2], *(node for node in world.nodes if node not in cold.members)]


@told(code="3+1", nodes=4)
async def test_without_enough_shards_writes_go_on_and_reads_wait_and_say_why(world, cold):
    await cold.pack()
    await cold.pause_packing()
    staying, gone, got = cold.members[:2], two_shard_nodes(world, cold), {}
    away = [i for i in range(BLOCKS) if cold.in_slot(i // CHUNK_BLOCKS % 3) in gone][-4:]

    async def read(block):
        got[block] = await read_bytes(volume, block * BLOCK_SIZE, BLOCK_SIZE)

    async with cold.attached() as volume, trio.open_nursery() as nursery:
        async with cold.without(*gone):
            await cold.write_to(volume, 0, noise(0))
            for node in staying:
                node.disk.is_cold = True
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(diskwork, "READERS", 1)
                for block in away:
                    nursery.start_soon(read, block)
                for turn in range(20):
                    await trio.sleep(1)
                    with within(QUIET.io.seconds, "I/O that needs no shard"):
                        await cold.write_to(volume, BLOCK_SIZE, noise(turn))
                        assert await read_bytes(volume, 0, BLOCK_SIZE) == noise(0)
            assert not got
            stalled = [(await status(cold, node))["stalled"] for node in staying]
            assert "waits for shards of node" in str(stalled)
            assert "too few shards of its cold data are up" in volume.stalled
        await cold.until("the reads end", lambda: len(got) == len(away))
    for block, data in got.items():
        assert data == cold.content[DISK][block * BLOCK_SIZE :][:BLOCK_SIZE]
    await cold.check_reads()


@told()
async def test_the_last_copy_that_crashes_while_no_shard_answers_loses_nothing(world, cold):
    await cold.pack()
    await cold.pause_packing()
    await cold.write(0, noise(0))
    last, *others = cold.members
    with cold.stopping(ShardServer, "slice", last) as stop, down(*others):
        for node in (*others, last):
            await node.kill(power=True)
        await trio.sleep(15)
        await cold.until_given_up()
        assert not stop.is_reached, "a start needs no packs"
    await world.wait_whole()
    await cold.check_reads()
    await cold.check_copies()


@told()
async def test_a_lost_pack_fails_just_its_blocks_and_is_reported(world, cold):
    await cold.pack()
    await cold.write(0, noise(0))
    for node in map(cold.in_slot, (0, 1)):
        for path in node.disk.paths("packs"):
            remove_file(node.disk, path)
    async with cold.attached() as volume:
        with within(30, "an error"), pytest.raises(OperationError) as caught:
            await read_bytes(volume, BLOCK_SIZE, BLOCK_SIZE)
        assert caught.value.errno == errno.EIO
        assert await read_bytes(volume, 0, BLOCK_SIZE) == noise(0)
        assert await read_bytes(volume, BLOCKS * BLOCK_SIZE, BLOCK_SIZE) == bytes(BLOCK_SIZE)
        await cold.write_to(volume, BLOCK_SIZE, noise(1))
        assert await read_bytes(volume, BLOCK_SIZE, BLOCK_SIZE) == noise(1)
    first = cold.members[0]
    await cold.take_census(first)  # Else the daily one.
    assert (await status(cold, first))["packing"]["lost_packs"] == 1


@told(nodes=4)
async def test_while_a_slot_moves_another_node_of_the_stripe_may_fail(world, cold):
    await cold.pack()
    cold.set_recovery(paused=True, out_after_s=600.0)
    await trio.sleep(1)
    leaving, failing = cold.slots[2].node, cold.in_slot(0)
    cold.set(world.keys.wish(leaving), NodeWish(leaving, draining=True))
    await cold.until("the slot moves", lambda: cold.slots[2].former == leaving)
    await trio.sleep(3)
    await cold.check_reads()
    async with cold.without(failing):
        await cold.check_reads()
    cold.set_recovery(out_after_s=600.0)
    await cold.until("it has moved", lambda: all(slot.is_filled for slot in cold.slots))
    await cold.check_reads()


@told(zones="aab")
async def test_with_too_few_zones_data_stays_replicated_and_survives_the_loss_of_one(world, cold):
    await cold.set_policy()
    await trio.sleep(10)
    async with cold.without(*world.nodes[:2]):
        await cold.check_reads()
    assert not cold.stored()


@told()
async def test_a_member_gets_packed_objects_without_any_shard_being_read(world, cold):
    await cold.pack()
    await cold.write(0, noise(0))
    await cold.pause_packing()
    node = cold.members[2]
    with pytest.MonkeyPatch.context() as patch:
        reads = [count_calls(patch, ShardServer, name) for name in ("slice", "read")]
        async with cold.without(node):
            Drive(node.disk).lose(*Drive(node.disk).objects())
        await world.wait_whole()
    assert reads == [[], []]
    assert (cold.hot_blocks(node), cold.packs_at(node)) == (1, cold.stored())
    await cold.check_copies()


@told()
async def test_a_golden_image_takes_its_space_once_whether_packed_or_unpacked(world, cold):
    clones = [f"clone{number}.raw" for number in range(3)]
    snapshot = await cold.mount.snapshot((await cold.mount.lookup(DISK)).id, "gold")
    for number, name in enumerate(clones):
        await cold.mount.clone(snapshot.id, name)
        cold.content[name] = cold.content[DISK].copy()
        await cold.write(number * BLOCK_SIZE, noise(name), name)

    def hot():
        return max(map(cold.hot_blocks, cold.members))

    assert hot() == BLOCKS + len(clones)
    await cold.set_policy()
    await cold.until("the image is packed", lambda: hot() == len(clones))
    packed = cold.cold_blocks()
    await cold.check_reads()
    await cold.mount.catalog.snapshots.delete(DISK, "gold")
    await trio.sleep(30)
    assert (hot(), cold.cold_blocks()) == (len(clones), packed)
    await cold.check_reads()
    await cold.unpack()
    await cold.until("the pack is dropped", lambda: not cold.stored())
    assert hot() == BLOCKS + len(clones)
    await cold.check_reads()


@told()
async def test_random_overwrites_keep_the_space_bounded(world, cold):
    blocks, rng = 128, Random(0)
    await cold.write(0, noise(0, blocks))
    await cold.pack()
    async with cold.attached() as volume:
        for turn in range(8):
            for block in rng.sample(range(blocks), 16):
                await cold.write_to(volume, block * BLOCK_SIZE, noise(f"{turn} {block}"))
            await trio.sleep(5)
            shards = 3 * len(cold.stored())
            used = cold.cold_blocks() - shards * HEADER_BLOCKS
            assert used + sum(map(cold.hot_blocks, cold.members)) <= 2.2 * blocks
    assert cold.seen()["repacked"]
    await cold.check_reads()
    await cold.check()


@told()
async def test_a_copy_in_quarantine_keeps_its_pack_and_can_be_restored(world, cold):
    good, *stale = world.nodes
    await cold.pack()
    await cold.pause_packing()
    before = {node: copy_of(node.disk) for node in stale}
    older = cold.content[DISK].copy()
    await cold.write(0, noise("kept"))
    kept = cold.content[DISK].copy()
    with down(good):
        with down(*stale):
            for node in world.nodes:
                await node.kill(power=False)
            for node in stale:
                node.disk = before[node]
                world.restored.add(node.disk)
        await trio.sleep(3)
        cold.content[DISK] = older
        await cold.check_reads()
    await world.wait_whole()
    await cold.write(0, noise("other", BLOCKS))
    await cold.set_policy(NO_POOL)
    cold.set_packing()
    await cold.until("no object names it", lambda: not any(map(cold.packs_at, cold.members)))
    await cold.take_census(cold.members[0])
    assert Drive(good.disk).quarantined()
    assert len(cold.stored()) == 1
    await cold.check_reads()
    assert await ClusterCheck(cold.mount).restore("quarantined")
    cold.content[DISK] = kept
    await cold.check_reads()
    await cold.check_copies()


async def come_back_with_an_old_directory(world, cold, *, all_stop):
    await cold.pack()
    first = cold.members[0]
    old = copy_of(first.disk)
    world.restored.add(old)
    await cold.unpack()
    await cold.until("the pack is dropped", lambda: not cold.stored())
    await cold.pause_packing()
    await cold.set_policy()
    stopping = world.nodes if all_stop else [first]
    with down(*stopping):
        async with trio.open_nursery() as nursery:
            for node in stopping:
                nursery.start_soon(node.stop)
        first.disk = old
    await trio.sleep(10)
    await cold.until("all are in sync", lambda: len(cold.members) == 3)
    cold.set_packing()
    await trio.sleep(30)
    await cold.check_reads()
    await cold.check_copies()


@told()
async def test_a_first_member_with_an_old_directory_spoils_no_other_copy(world, cold):
    await come_back_with_an_old_directory(world, cold, all_stop=False)


@told()
async def test_an_old_directory_spoils_no_other_copy_when_the_whole_cluster_restarts(world, cold):
    await come_back_with_an_old_directory(world, cold, all_stop=True)


@told()
async def test_a_cluster_that_has_packed_all_stays_idle(world, cold):
    await cold.pack()
    await trio.sleep(60)
    epoch, changed = world.map().epoch, {"pwrite", "fdatasync", "fsync_dir", "syncfs", "punch"}
    for node in world.nodes:
        node.disk.calls.clear()
    with pytest.MonkeyPatch.context() as patch:
        calls = [count_calls(patch, Tiering, name) for name in ("_pass", "_take_census")]
        calls += [count_calls(patch, ShardServer, name) for name in ("names", "slice", "read")]
        await trio.sleep(120)
    assert not any(calls)
    assert world.map().epoch == epoch
    assert not [call for node in world.nodes for call in node.disk.calls if call in changed]


@told()
async def test_nothing_is_left_when_all_is_deleted(world, cold):
    await cold.pack()
    await cold.mount.clone((await cold.mount.lookup(DISK)).id, "clone.raw")
    cold.content["clone.raw"] = cold.content[DISK].copy()
    await cold.write(0, noise(0, 4), "clone.raw")
    await cold.pack("clone.raw")
    assert len(cold.stored()) == 2
    for name in (DISK, "clone.raw"):
        await cold.check_reads()
        await cold.mount.catalog.vdis.delete(name, keep_s=0)
        del cold.content[name]
        await trio.sleep(10)

    def files():
        paths = (path for node in world.nodes for path in node.disk.paths())
        return [path for path in paths if path.startswith(("objects", "packs", "quarantine"))]

    await cold.until("no file is left", lambda: not files())
    assert not any(Drive(node.disk).objects() or data_blocks(node.disk) for node in world.nodes)


@told()
async def test_deleting_packed_data_frees_a_node_that_is_too_full_to_catch_up(world, cold):
    cold.set(world.keys.setting("quarantine"), QuarantineRecord(keep_s=1))
    await cold.pack()
    full = cold.members[2]
    with cold.stopping(Recovery, "_resync_group", full) as stop:
        async with cold.without(full, cleanly=True):
            await cold.create("hot.raw", 128)
        await cold.until_reached(stop)
        full.disk.fill(0)
    await trio.sleep(5)
    await cold.mount.catalog.vdis.delete(DISK, keep_s=0)
    await cold.until("its shard is freed", lambda: not cold.stored(), 120)
    assert cold.group.joining
