"""Writes to more objects than files stay open."""

import errno
import random

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import DiskError
from sheepfs.core.geometry import data_object, make_layer
from store.helpers import commit, copy, flush, get, open_store, put, trust

LAYER, OTHER = make_layer(1, 5, 3), make_layer(2, 5, 3)
OIDS = [data_object(LAYER, index) for index in range(12)]
FLOOD = [data_object(OTHER, index) for index in range(100, 140)]


def written(disk, oids):
    """Return a store with unflushed writes to `oids`, whose files have been closed since."""
    store = open_store(disk, max_open=4)
    store.grow_log()
    for oid in oids + FLOOD:
        put(store, oid, 0, b"old", create=True)
    flush(store)
    disk.calls.clear()
    for oid in oids + FLOOD:
        put(store, oid, 0, b"n" * 4096)
    assert not any(map(store.is_open, oids))
    return store


def test_they_cost_no_sync_and_no_more_files():
    disk = FaultyDisk()
    store = written(disk, OIDS)
    assert "fdatasync" not in disk.calls
    assert sum(map(store.is_open, OIDS + FLOOD)) <= 5


@pytest.mark.parametrize("how", [flush, commit])
@pytest.mark.parametrize("count", [1, 12])
@pytest.mark.parametrize("seed", range(4))
def test_a_flush_covers_files_that_were_closed(how, count, seed):
    disk = FaultyDisk()
    store = written(disk, OIDS[:count])
    how(store, LAYER)
    disk.power_cut(random.Random(seed))
    store = open_store(disk)
    for oid in OIDS[:count]:
        if how is commit:
            # A header may be torn until the checkpoint.
            store.accept_unverified(oid, 1)
        else:
            trust(store, oid)
        assert get(store, oid, 0, 4096) == b"n" * 4096


def test_their_failed_write_back_is_noticed_though_they_were_opened_again():
    disk = FaultyDisk()
    store = written(disk, OIDS[:1])
    get(store, OIDS[0], 0, 1)
    disk.faults["syncfs"] = errno.EIO
    with pytest.raises(DiskError):
        flush(store, LAYER)


def test_an_object_that_is_always_written_needs_syncfs_only_once():
    disk = FaultyDisk()
    store = written(disk, OIDS[:1])
    flush(store, OTHER)
    for needs_syncfs in (True, False):
        job = store.begin_flush(LAYER)
        assert job.needs_syncfs == needs_syncfs
        put(store, OIDS[0], 0, b"again")
        job.run()
        assert store.end_flush(job) is None


def test_one_that_goes_to_quarantine_is_synced():
    disk = FaultyDisk()
    store = written(disk, OIDS[:1])
    store.quarantine(OIDS[0])
    (name,) = disk.listdir("quarantine")
    assert 0 in disk.stored_blocks(f"quarantine/{name}")


def test_the_failed_write_back_of_one_in_quarantine_is_noticed():
    disk = FaultyDisk()
    store = written(disk, OIDS[:1])
    flush(store, OTHER)
    store.quarantine(OIDS[0])
    disk.faults["syncfs"] = errno.EIO
    with pytest.raises(DiskError):
        flush(store)


@pytest.mark.parametrize("seed", range(6))
def test_one_that_is_accepted_is_synced_before_its_entries_are_revoked(monkeypatch, seed):
    disk = FaultyDisk()
    store = written(disk, OIDS[:1])
    assert commit(store, LAYER)
    usual = store._reader.disk_table

    def beside_readers(*arguments):
        for oid in FLOOD:
            get(store, oid, 0, 1)
        return usual(*arguments)

    monkeypatch.setattr(store._reader, "disk_table", beside_readers)
    store.accept_unverified(OIDS[0], 1)
    disk.power_cut(random.Random(seed))
    store = open_store(disk)
    store.accept_unverified(OIDS[0], 2)
    assert get(store, OIDS[0], 0, 4096) == b"n" * 4096


def test_overlays_stay_open_and_call_for_a_checkpoint():
    store = open_store(FaultyDisk(), max_open=8)
    for oid in OIDS:
        put(store, oid, 0, b"old", create=True)
    flush(store)
    heirs = [data_object(OTHER, index) for index in range(12)]
    for base, heir in zip(OIDS, heirs, strict=True):
        copy(store, base, heir, 4096, b"new")
    assert all(map(store.is_open, heirs))
    assert store.stuck_share > 1
    flush(store)
    assert store.stuck_share == 0
