"""A node with segments starts, frees space and stops on a drive that is full (I14)."""

import errno
import os
import random
from contextlib import suppress
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from fakes.drive import answer
from fakes.faulty_disk import FaultyDisk
from fakes.small_store import SMALL_STORE
from fakes.stores import open_store
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object, make_layer, map_object
from storaged.store.disk import FileDisk
from storaged.store.rows import NOTHING, Write
from storaged.store.segments.sizes import Sizes
from storaged.store.waiting import when_ready
from unit.storaged.store.packs import noise
from unit.storaged.store.test_no_free_byte import DELETED, KEPT, MIB, TRIMMED, drive, fill  # noqa: F401

# ruff: noqa: F811
ON_BLOCKS = pytest.mark.parametrize("drive", ["ext4", "xfs", "btrfs"], indirect=True)


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    monkeypatch.setattr(Sizes, "of_drive", lambda _: SMALL_STORE)
    monkeypatch.setattr("storaged.store.opening._direct_writer", lambda _: None)  # Nobody polls.


def start(disk):
    return open_store(Path("/drive"), "c", 4, disk=disk)


async def put(store, oid, offset, data):
    prev = entry.version if (entry := store.get(oid)) else 0
    await when_ready(store.write, Write(oid, offset, data, prev, prev + 1, 0 if prev else NOTHING))


def get(store, oid, offset, length):
    return bytes(*answer(store._segments.read, [(oid, offset, length)]))


async def used(disk):
    """Return a store whose log has the only durable copy of a block."""
    store = start(disk)
    for oid in KEPT, TRIMMED, DELETED:
        await put(store, oid, 0, noise(0) * 1024)
    await put(store, KEPT, 0, noise(1))
    answer(store._segments.commit)
    return store


async def free_two(disk):
    store = start(disk)
    store._directory.set_token(1, 6)
    await put(store, TRIMMED, 0, OBJECT_SIZE)
    await when_ready(store.delete, DELETED)
    store.close()


def check(disk):
    store = start(disk)
    assert get(store, KEPT, 0, 2 * BLOCK_SIZE) == noise(1) + noise(0)
    assert (store.usage().used_by_objects, store._directory.tokens()) == (OBJECT_SIZE, {1: 6})
    store.close()


@pytest.mark.parametrize("clean", [True, False])
async def test_a_store_works_although_every_block_that_it_frees_is_taken(clean):
    (await used(disk := FaultyDisk())).close(clean)
    disk.capacity = 0
    await free_two(disk)
    disk.power_cut(random.Random(0))
    check(disk)


async def test_overwrites_that_need_room_leave_some_for_discards():
    disk = FaultyDisk()
    disk.copies_on_write = True
    store = await used(disk)
    disk.fill(512 * MIB)
    await put(store, KEPT, 0, noise(2))
    disk.fill(MIB)
    with pytest.raises(NoSpaceError):
        await put(store, KEPT, 0, noise(3))
    await put(store, map_object(7, 0), 0, noise(1))
    await put(store, TRIMMED, 0, OBJECT_SIZE)


async def test_a_map_gets_the_last_of_the_reserve():
    store = await used(disk := FaultyDisk())
    answer(store._segments.settle)
    disk.fill(MIB)
    store._segments._state.data.pool.clear()
    with pytest.raises(NoSpaceError):
        await put(store, data_object(8, 1), 0, noise(0))
    await put(store, map_object(7, 0), 0, noise(1))


async def test_a_map_gets_pages_when_new_objects_get_none():
    store = await used(disk := FaultyDisk())
    answer(store._segments.settle)
    tables, disk.capacity = store._segments._state.tables, 0
    del tables.pool[SMALL_STORE.pool // 8 :]
    with pytest.raises(NoSpaceError):
        await put(store, data_object(8, 1), 0, noise(0))
    await put(store, map_object(8, 0), 0, noise(1))


async def discard_after_snapshots(disk, take_all, restarts):
    store, (first, *layers) = start(disk), [make_layer(serial, 1, 3) for serial in range(1, 5)]
    await put(store, base := data_object(first, 1), 0, noise(0) * 512)
    await put(store, map_object(first, 0), 0, noise(1))
    answer(store._segments.settle)
    for size in 64, 1:
        with suppress(NoSpaceError):
            take_all()
            for index in count(size << 10):
                await put(store, data_object(7, index), 0, noise(0) * size)
    await store.flush()  # Or the crash would give the room of these objects back.
    for layer in layers:
        if restarts:
            store.close(clean=False)
            store = start(disk)
        take_all()
        await when_ready(store.write, Write(data_object(layer, 1), 0, MIB, 1, 2, base))
        row = Write(map_object(layer, 0), 0, noise(layer), 1, 2, map_object(first, 0))
        await when_ready(store.write, row)
        answer(store._segments.commit)
        assert get(store, row.name, 0, BLOCK_SIZE) == noise(layer)
        with pytest.raises(NoSpaceError):
            await put(store, data_object(layer, 9), 0, noise(0))
    store.close()


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_new_map_is_written_without_a_free_block(restarts):
    disk = FaultyDisk()
    await discard_after_snapshots(disk, lambda: setattr(disk, "capacity", 0), restarts)


@pytest.mark.e2e
@pytest.mark.parametrize("drive", ["ext4", "xfs"], indirect=True)
async def test_a_new_map_is_written_on_a_real_drive_without_a_free_block(drive):
    await discard_after_snapshots(FileDisk(drive / "data"), lambda: fill(drive), True)


async def test_a_start_whose_sync_lacks_room_condemns_no_drive(monkeypatch):
    def sync_without_room(files, fd):
        files.health.sync(Mock(side_effect=OSError(errno.ENOSPC, "full")), fd)

    (await used(disk := FaultyDisk())).close(clean=False)
    with monkeypatch.context() as patch:
        patch.setattr("storaged.store.segments.files.Files.sync_file", sync_without_room)
        with pytest.raises(NoSpaceError):
            start(disk)
    assert get(start(disk), KEPT, 0, BLOCK_SIZE) == noise(1)


async def test_spare_files_go_before_a_write_is_refused():
    def free_spare():
        disk.capacity += 8 * MIB
        return True

    store = await used(disk := FaultyDisk())
    disk.fill(store._directory.space.reserve_bytes)
    store._directory.space.free_spare = free_spare
    for index in range(3):
        await put(store, data_object(8, index), 0, noise(0) * 1024)
    assert store.usage().objects == 6


@pytest.mark.e2e
@ON_BLOCKS
async def test_a_real_drive_gets_out_of_being_full(drive):
    (await used(FileDisk(drive / "data"))).close(clean=False)
    fill(drive)
    await free_two(FileDisk(drive / "data"))
    assert fill(drive) > 6 * MIB
    check(FileDisk(drive / "data"))


@pytest.mark.e2e
@ON_BLOCKS
async def test_scattered_discards_give_their_room_back(drive):
    async def fill_up(layer):
        for written in count():
            try:
                await put(store, data_object(layer, written), 0, noise(layer) * 256)
            except NoSpaceError:
                return written
        raise AssertionError

    store = start(disk := FileDisk(drive / "data"))
    with open(drive / "foreign", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, store.room().free - 30 * MIB)
    disk.syncfs()
    written = await fill_up(8)
    assert written > 20
    for index in range(written):
        await put(store, data_object(8, index), 0, MIB - 4 * BLOCK_SIZE)
    answer(store._segments.settle)
    disk.syncfs()
    assert store.room().free > 0.8 * written * MIB
    assert await fill_up(9) > 0.8 * written
    for index in range(written):
        assert get(store, data_object(8, index), MIB - BLOCK_SIZE, BLOCK_SIZE) == noise(8)
    store.close()
