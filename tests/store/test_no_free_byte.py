"""A store starts, serves, frees space and stops on a disk that somebody else has filled (I14)."""

import errno
import os
import random
import subprocess
from contextlib import suppress
from itertools import count

import pytest

from e2e.power import missing
from fakes.faulty_disk import UNFILLED, FaultyDisk
from sheepfs.core.errors import DiskError, NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE, data_object, map_object
from storaged.store import index, superblock, token_log
from storaged.store.disk import FileDisk
from storaged.store.retired import retired_path
from store.helpers import DyingDisk, Killed, commit, flush, get, level, open_store, put
from store.packs import noise

KEPT, TRIMMED, DELETED = (data_object(7, i) for i in range(3))
MIB = 1 << 20


def used(disk, blocks=4):
    """Return a store whose intent log has the only durable copy of a block."""
    store = open_store(disk)
    for oid in KEPT, TRIMMED, DELETED:
        put(store, oid, 0, noise(0) * blocks, create=True)
    flush(store)
    store.trim_marks()
    store.directory.set_token(1, 5)
    store.grow_log()
    put(store, KEPT, 0, noise(1))
    assert commit(store, 7)
    return store


def started(disk):
    store = open_store(disk)
    for oid in list(store.suspects):
        store.accept_unverified(oid, 1)
    assert get(store, KEPT, 0, 2 * BLOCK_SIZE) == noise(1) + noise(0)
    assert store.directory.tokens()[1] >= 5
    return store


def discard(store):
    store.directory.set_token(1, 6)
    store.mark([TRIMMED])
    store.punch(TRIMMED, 0, 4 * MIB, 1 << 40)
    flush(store)


def delete(store):
    store.delete(DELETED)
    flush(store)


@pytest.mark.parametrize("past", ["stop", "kill", "older version"])
def test_a_store_works_although_every_block_that_it_frees_is_taken(past):
    used(disk := FaultyDisk()).close(clean=past != "kill")
    if past == "older version":
        for path in superblock.SECOND, token_log.SECOND, index.RUNNING, index.CHANGES:
            disk.unlink(path)
    disk.capacity = 0
    started(disk).close()
    store = started(disk)
    discard(store)
    delete(store)
    put(store, KEPT, 2 * BLOCK_SIZE, noise(2))
    flush(store)
    store.trim_marks()
    disk.power_cut(random.Random(0))
    disk.capacity = UNFILLED
    store = started(disk)
    assert store.usage().used_by_objects == 4 * BLOCK_SIZE
    assert get(store, KEPT, 2 * BLOCK_SIZE, BLOCK_SIZE) == noise(2)
    assert store.directory.tokens() == {1: 6}


@pytest.mark.parametrize(("clean", "copies_on_write"), [(True, False), (False, True)])
def test_power_may_fail_at_each_step_of_a_start_on_a_full_disk(clean, copies_on_write, caplog):
    for step in count():
        used(disk := DyingDisk()).close(clean)
        disk.capacity, disk.calls_left, disk.copies_on_write = 0, step, copies_on_write
        with suppress(Killed):
            open_store(disk).close()
        was_cut, disk.calls_left = disk.calls_left < 0, 1 << 40
        disk.power_cut(random.Random(step))
        started(disk)
        if not was_cut:
            break
    assert step > 10
    assert "intent.log is damaged" not in caplog.text


def test_a_replay_finds_room_in_the_intent_log():
    store = used(disk := FaultyDisk())
    put(store, KEPT, MIB, noise(2) * 32)
    assert commit(store, 7)
    disk.power_cut(random.Random(0))
    disk.fill(0)
    assert get(started(disk), KEPT, MIB, 32 * BLOCK_SIZE) == noise(2) * 32


def test_a_log_that_gave_its_room_to_the_superblock_is_not_missed(monkeypatch):
    def no_room(*_):
        raise OSError(errno.ENOSPC, "full")

    used(disk := FaultyDisk()).close(clean=False)
    with monkeypatch.context() as patched:
        patched.setattr(superblock, "write", no_room)
        with pytest.raises(NoSpaceError):
            open_store(disk)
    assert not disk.exists("intent.log")
    disk.power_cut(random.Random(0))
    store = open_store(disk)
    assert store.doubts(KEPT) is None
    store.close()
    started(disk)


def test_the_ballast_is_for_marks_and_not_for_data():
    store = used(disk := FaultyDisk())
    store.directory.space.make_ballast()
    disk.fill(0)
    with pytest.raises(NoSpaceError):
        put(store, KEPT, MIB, noise(2))
    store.mark([data_object(8, i) for i in range(1000)])
    with pytest.raises(NoSpaceError):
        put(store, KEPT, MIB, noise(2))


def test_a_deletion_needs_no_new_name():
    store = used(disk := FaultyDisk())
    free = disk.space().free
    disk.faults["rename"] = errno.ENOSPC
    delete(store)
    assert disk.space().free > free


def test_overwrites_that_need_room_leave_some_for_discards():
    disk = FaultyDisk()
    disk.copies_on_write = True
    store = used(disk)
    put(store, map_object(7, 0), 0, noise(0), create=True)
    disk.fill(512 * MIB)
    assert store.room().free == 0
    put(store, KEPT, 0, noise(2))
    disk.fill(MIB)
    with pytest.raises(NoSpaceError):
        put(store, KEPT, 0, noise(3))
    assert get(store, KEPT, 0, BLOCK_SIZE) == noise(2)
    put(store, map_object(7, 0), 0, noise(1))
    discard(store)


def test_blocks_that_were_never_flushed_are_patched_without_new_room():
    store = used(disk := FaultyDisk())
    put(store, TRIMMED, MIB, noise(2))
    flush(store)
    put(store, DELETED, MIB, noise(3))
    store.close(clean=False)
    disk.fill(0)
    store = open_store(disk, reserve_bytes=8 * MIB)
    store.accept_unverified(TRIMMED, 1)
    level(store, TRIMMED, DELETED, 1 << 40)
    assert get(store, DELETED, MIB, BLOCK_SIZE) == noise(2)


@pytest.mark.parametrize("ending", [OSError(errno.ENOSPC, "full"), Killed()], ids=["sync", "kill"])
def test_a_base_is_filled_again_with_what_a_failed_sync_left_in_memory(ending, monkeypatch):
    def fail(fd):
        disk.fail_write_back()
        raise ending

    def stored():
        return disk.pread(disk.open(retired_path(base, group)), BLOCK_SIZE, 0)

    store, base, group = used(disk := FaultyDisk()), data_object(6, 0), (3, 0)
    store.shared.fill(base, group, {1: noise(1)})
    with monkeypatch.context() as patched:
        patched.setattr(disk, "fdatasync", fail)
        with pytest.raises((DiskError, Killed)):
            store.shared.fill(base, group, {0: noise(2)})
    store.close(clean=False)
    if isinstance(ending, OSError):
        assert not any(stored()), "an heir would pass for repaired"
    assert started(disk).shared.fill(base, group, {0: noise(2)}) == {0}
    disk.power_cut(random.Random(0))
    assert stored() == noise(2)


@pytest.fixture(params=["tmpfs", "ext4", "xfs", "btrfs"])
def drive(request, tmp_path):
    kind, path, image = request.param, tmp_path / "drive", tmp_path / "image"
    if reason := missing("ext4" if kind == "tmpfs" else kind):
        pytest.skip(reason)
    path.mkdir()
    if kind != "tmpfs":
        subprocess.run(["truncate", "-s", "300M", image], check=True)
        subprocess.run([f"mkfs.{kind}", "-q", image], check=True)
    options = "size=32m" if kind == "tmpfs" else "loop"
    if subprocess.run(["mount", "-t", kind, "-o", options, image, path], check=False).returncode:
        pytest.skip(f"this kernel cannot mount {kind}")
    (path / "data").mkdir()
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


def fill(drive):
    """Take every block that is free; return how many bytes that were."""
    with open(drive / "foreign", "ab", buffering=0) as file:
        fd, before = file.fileno(), file.tell()
        for size in 16 * MIB, MIB, BLOCK_SIZE, BLOCK_SIZE:
            FileDisk(drive).syncfs()
            with suppress(OSError):
                while True:
                    os.posix_fallocate(fd, os.fstat(fd).st_size, size)
        with suppress(OSError):
            while True:
                file.write(noise(0))
        return os.fstat(fd).st_size - before


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("clean", "free", "has_ballast"),
    [(True, discard, True), (True, delete, False), (False, discard, False)],
)
def test_a_real_drive_gets_out_of_being_full(drive, clean, free, has_ballast):
    # btrfs frees only whole extents, so the data must not share one with the header.
    store = used(FileDisk(drive / "data"), blocks=1023)
    if has_ballast:
        store.directory.space.make_ballast()
    store.close(clean)
    fill(drive)
    store = started(FileDisk(drive / "data"))
    free(store)
    store.close()
    assert fill(drive) > 3 * MIB
    started(FileDisk(drive / "data")).close()


@pytest.mark.e2e
@pytest.mark.parametrize("drive", ["btrfs"], indirect=True)
def test_files_of_an_older_version_are_replayed_on_a_full_btrfs(drive, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr("storaged.store.file_systems.overwrite_in_place", lambda fd: None)
        used(FileDisk(drive / "data")).close(clean=False)
    fill(drive)
    store = started(FileDisk(drive / "data"))
    discard(store)
    store.close()


@pytest.mark.e2e
@pytest.mark.parametrize("drive", ["btrfs"], indirect=True)
def test_a_full_btrfs_refuses_only_overwrites_of_what_a_snapshot_shares(drive):
    store = used(FileDisk(drive / "data"))
    flush(store)
    subprocess.run(["btrfs", "subvolume", "snapshot", drive, drive / "snapshot"], check=True)
    put(store, TRIMMED, 0, noise(2), create=True)
    flush(store)
    store.directory.space.make_ballast()
    fill(drive)
    assert store.room().free == 0
    with pytest.raises(NoSpaceError):
        put(store, KEPT, 0, noise(3))
    put(store, TRIMMED, 0, noise(3))
    store.close()
    started(FileDisk(drive / "data")).close()
