"""A node's shard files, under kills, power cuts, rot and full disks."""

import errno
import shutil
from itertools import count
from random import Random

import pytest

from sheepfs.core.errors import (
    CorruptError,
    DiskError,
    NoSpaceError,
    ObjectNotFoundError,
    StaleEpochError,
    UsageError,
)
from storaged.cold.shards import ShardName, ShardStore
from storaged.store.disk import DiskHealth, FileDisk, make_directory
from storaged.store.reserve import SpaceGuard
from unit.storaged.cold.samples import CLUSTER, ID, noise, opened, packed, text
from unit.storaged.store.helpers import DyingDisk, Killed

NAME = ShardName(pg=0x1F, pack=ID, slot=0)
FILES = packed({n: noise(n) for n in (0, 1, 2, 3, 4, 8)} | {16: text(16)})
FILE, PAYLOAD = FILES[0], opened(FILES)[1][0]


def start(disk, reserve_bytes=0):
    make_directory(disk, "tmp")
    health = DiskHealth()
    space = SpaceGuard(disk, reserve_bytes)
    return ShardStore(disk, health, space, CLUSTER)


def put(store, name=NAME, data=FILE):
    store.put(name, data)


def listed(store):
    return store.names(133, NAME.pg)


@pytest.fixture(params=["real", "fake"])
def disk(request, tmp_path):
    return FileDisk(tmp_path) if request.param == "real" else DyingDisk()


def test_a_shard_is_stored_listed_read_and_dropped(disk):
    store = start(disk)
    assert listed(store) == []
    put(store)
    assert disk.listdir("packs/133/001f") == ["856bcdef01234567.0"]
    assert disk.listdir("tmp") == []
    assert listed(store) == [NAME]
    assert store.whole(NAME) == FILE
    header, size = store.header(NAME), len(PAYLOAD)
    for first, end in (0, 1), (4095, 4097), (4096, 8192), (size - 1, size + 9), (size, size + 9):
        assert store.read(NAME, header, first, end) == PAYLOAD[first:end]
    for _ in range(2):
        store.drop(NAME)
    assert listed(store) == []
    with pytest.raises(ObjectNotFoundError):
        store.read(NAME, header, 0, 1)


def test_other_files_are_not_listed(disk):
    put(store := start(disk))
    for name in "notes", "856bcdef01234567.00", "866bcdef01234567.0", "056bcdef01234567.0":
        disk.close(disk.open(f"{NAME.directory}/{name}", create=True))
    assert listed(store) == [NAME]


@pytest.mark.parametrize("bad", [FILES[1], FILE[:-1], b""], ids=["other", "short", "empty"])
def test_what_is_not_the_shard_is_refused(disk, bad):
    store = start(disk)
    with pytest.raises(CorruptError):
        put(store, data=bad)
    assert listed(store) == []


def test_a_shard_is_never_replaced_by_another(disk):
    put(store := start(disk))
    with pytest.raises(UsageError):
        put(store, data=packed()[0])
    assert store.whole(NAME) == FILE


def test_nothing_is_stored_once_the_stripe_has_changed(disk):
    def stale():
        raise StaleEpochError("the stripe has changed")

    with pytest.raises(StaleEpochError):
        (store := start(disk)).put(NAME, FILE, stale)
    assert listed(store) == disk.listdir("tmp") == []


def test_rot_fails_only_its_page_until_it_is_repaired():
    put(store := start(disk := DyingDisk()))
    header = store.header(NAME)
    disk.rot(NAME.path, header.pack.header_size(0) + 5000)
    assert store.read(NAME, header, 0, 4096) == PAYLOAD[:4096]
    for read in lambda: store.read(NAME, header, 4000, 4100), lambda: store.whole(NAME):
        with pytest.raises(CorruptError):
            read()
    disk.rot(NAME.path, 100)
    with pytest.raises(CorruptError):
        store.header(NAME)
    put(store)
    assert store.whole(NAME) == FILE


@pytest.mark.parametrize("size", [0, 4096, len(FILE) - len(PAYLOAD) + 4096, len(FILE) - 1])
def test_a_file_that_was_cut_short_is_damaged(disk, size):
    put(store := start(disk))
    header = store.header(NAME)
    disk.truncate(fd := disk.open(NAME.path), size)
    disk.close(fd)
    with pytest.raises(CorruptError):
        store.read(NAME, header, 0, len(PAYLOAD))


@pytest.mark.parametrize("then", ["nothing", "list", "put"])
def test_what_was_stored_or_listed_survives_a_kill_and_a_power_cut(then):
    for calls in count():
        for seed in range(8):
            store = start(disk := DyingDisk())
            disk.calls_left, is_promised = calls, False
            try:
                put(store)
                is_promised = True
            except Killed:
                disk.kill()
            is_done, disk.calls_left = is_promised, 1 << 40
            if then == "list":
                is_promised = bool(listed(start(disk)))
            elif then == "put":
                put(start(disk))
                is_promised = True
            disk.power_cut(Random(seed))
            if listed(store := start(disk)) or is_promised:
                assert store.whole(NAME) == FILE
        if is_done:
            break
    assert calls > 5


@pytest.mark.parametrize("call", ["fdatasync", "fsync_dir", "pwrite", "rename"])
def test_a_failed_write_or_sync_is_final(call):
    store = start(disk := DyingDisk())
    disk.faults[call] = errno.EIO
    with pytest.raises(DiskError):
        put(store)
    disk.faults.clear()
    for use in put, listed:
        with pytest.raises(DiskError):
            use(store)


@pytest.mark.parametrize("cause", ["reserve", "pwrite"])
def test_a_full_disk_refuses_a_shard_and_goes_on(cause):
    put(store := start(disk := DyingDisk(), reserve_bytes=1 << 20))
    other = NAME._replace(slot=1)
    if cause == "reserve":
        disk.fill((1 << 20) + 4096)
    else:
        disk.faults[cause] = errno.ENOSPC
    with pytest.raises(NoSpaceError):
        put(store, other, FILES[1])
    assert disk.listdir("tmp") == []
    disk.faults.clear()
    store.drop(NAME)
    put(store, other, FILES[1])
    assert listed(store) == [other]


def test_only_files_that_go_by_themselves_are_a_surprise_and_can_be_stored_again(tmp_path):
    store = start(FileDisk(tmp_path))
    for change in (put, put, ShardStore.drop, ShardStore.drop, put, ShardStore.quarantine, put):
        change(store, NAME)
        listed(store)
    assert not list(store.take_surprises())
    shutil.rmtree(tmp_path / "packs")
    assert listed(store) == []
    assert list(store.take_surprises()) == [(NAME.group, True)]
    put(store)
    assert store.whole(NAME) == FILE
