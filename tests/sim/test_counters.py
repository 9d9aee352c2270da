"""Counters at their ends, and families on both sides of the first wide layer id."""

from dataclasses import replace
from functools import partial

import pytest
import trio

from e2e.soak import slow
from sheepfs.cluster.birth import Birth
from sheepfs.core.counters import COUNTERS
from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, MAX_LAYER, MAX_SERIAL, OBJECT_SIZE, capacity_of
from sheepfs.metadata.attach import Attachment
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.volume import generations
from sheepfs.volume.capture import capture
from sim.packed_cluster import BLOCKS, DISK, noise, told, with_packs
from storaged.leader import counter_watch

pytestmark = slow


TIB = 1 << 40


async def put(volume, offset):
    await completion(partial(volume.write, offset, noise(offset)))


async def has(volume, offset):
    return await read_bytes(volume, offset, BLOCK_SIZE) == noise(offset)


@told()
async def test_old_and_wide_layers_share_blocks_through_packing_and_recovery(world, cold):
    vdi = (await cold.mount.lookup(DISK)).id
    world.set_counter("layer", MAX_SERIAL)
    async with cold.without(cold.members[-1]):
        for number, size in enumerate((1024 * TIB, 0, 128 * TIB)):
            await cold.mount.clone(vdi, name := f"{number}.raw", Birth(size=size))
            cold.content[name] = cold.content[DISK][:]
            await cold.write(number * BLOCK_SIZE, noise(number), name)
    await world.wait_whole()
    assert list(map(cold.hot_blocks, cold.members)) == [BLOCKS + 3] * 3
    await cold.set_policy()
    await cold.until("the base is packed", lambda: {*map(cold.hot_blocks, cold.members)} == {3})
    await cold.check_reads()
    await cold.unpack()
    assert list(map(cold.hot_blocks, cold.members)) == [BLOCKS + 3] * 3
    await cold.check_reads()
    assert {cold.at(n).replica.directory.superblock.format for n in world.nodes} == {9}


@told()
async def test_a_disk_grows_beyond_its_layer_beside_snapshots(world, cold):
    world.set_counter("layer", MAX_SERIAL)
    far = [16 * TIB - 100, 17 * TIB, 200 * TIB, 1024 * TIB - BLOCK_SIZE]
    async with cold.attached() as volume:
        vdi = volume.record.id
        await cold.mount.snapshot(vdi, "small")
        await cold.mount.clone(vdi, "copy.raw")
        assert capacity_of(volume.open_layer) == 16 * TIB
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cold.mount.snapshot, vdi, "meanwhile")
            nursery.start_soon(put, volume, far[0])
            nursery.start_soon(put, volume, far[1])
        assert capacity_of(volume.open_layer) == 128 * TIB
        await volume.resize(1024 * TIB)
        await put(volume, far[2])
        await cold.mount.snapshot(vdi, "large")
        await put(volume, far[3])
    async with cold.attached() as volume, cold.attached("copy.raw") as copy:
        assert all([await has(volume, offset) for offset in far])
        await cold.mount.copy_range(volume, far[2], copy, far[2], OBJECT_SIZE)
        await put(copy, far[2] + BLOCK_SIZE)
        assert [await has(copy, far[2]), await has(copy, far[2] + BLOCK_SIZE)] == [True, True]
    await cold.check_reads()


@told()
async def test_growth_replaces_the_small_layer_of_a_failed_snapshot_and_waits_for_etcd(world, cold):
    world.set_counter("layer", MAX_SERIAL)
    async with cold.attached() as volume:

        async def begin(open_layer):
            await volume.attachment.add_next(open_layer, 0)
            raise UnreachableError("lost")

        async def fail_once(*_):
            patch.undo()
            raise UnreachableError("away")

        with pytest.raises(UnreachableError):
            await capture(volume.attached, begin, None)
        assert volume.open_layer <= MAX_LAYER < volume.record.next
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Attachment, "add_next", fail_once)
            await put(volume, 20 * TIB)
        assert (capacity_of(volume.record.layer), volume.record.next) == (128 * TIB, 0)


def test_counters_warn_and_then_refuse(monkeypatch):
    async def story(world, cold):
        leader, vdis = cold.at(world.leader()).leader, cold.mount.catalog.vdis
        for name in "layer", "vdi":
            world.set_counter(name, COUNTERS[name].last * 91 // 100)
        await cold.create("late.raw")
        await vdis.update(DISK, partial(replace, generation=COUNTERS["generation"].last))
        await cold.until("it warns", lambda: len(leader.lasting_complaints()) == 3)
        assert leader.lasting_complaints()[-1].startswith(DISK)
        assert leader.counters_used()["vdi"] == pytest.approx(0.91)
        with pytest.raises(UsageError, match="attaches of a disk are used up"):
            async with cold.attached():
                pass
        for name in "layer", "vdi":
            world.set_counter(name, COUNTERS[name].last)
            with pytest.raises(UsageError, match=f"{COUNTERS[name].what} are used up"):
                await vdis.create("last.raw", 0)
        await cold.check_reads()

    monkeypatch.setattr(counter_watch, "SCAN_EVERY_S", 2.0)
    with_packs(story)


def test_an_attach_outlasts_its_sequence_numbers(monkeypatch):
    async def story(world, cold):
        async with cold.attached() as volume:
            replicator = volume.attached.replicator
            replicator.last_version |= (1 << 40) - 1
            await cold.until("it has reserved", lambda: volume.record.reserved_generation)
            await cold.write_to(volume, 0, noise(1))
        async with cold.attached() as volume:
            assert volume.attached.replicator.last_version > replicator.last_version
            await cold.write_to(volume, 0, noise(2))
        await cold.check_copies()

    monkeypatch.setattr(generations, "LOOK_EVERY_S", 1.0)
    with_packs(story)
