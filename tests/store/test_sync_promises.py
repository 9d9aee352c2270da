"""What no flush of the running store would cover is durable all the same."""

import random

import pytest

from fakes.faulty_disk import FaultyDisk
from storaged.store.disk import read_file
from store.helpers import flush, get, open_store, put, trust

DATA = b"a" * 65536


@pytest.mark.parametrize("is_reliable", [True, False])
def test_a_start_syncs_what_a_killed_daemon_left_in_memory(is_reliable):
    disk = FaultyDisk()
    disk.has_reliable_syncfs = is_reliable
    store = open_store(disk)
    put(store, 1, 0, DATA, create=True)
    store.begin_flush()
    disk.kill()
    open_store(disk)
    disk.power_cut(random.Random(1))
    store = open_store(disk)
    trust(store, 1)
    assert get(store, 1, 0, len(DATA)) == DATA


def test_unflushed_data_in_quarantine_is_durable_after_a_flush():
    disk = FaultyDisk()
    store = open_store(disk)
    put(store, 1, 0, DATA, create=True)
    store.quarantine(1)
    flush(store)
    disk.power_cut(random.Random(1))
    (path,) = disk.paths("quarantine")
    assert read_file(disk, path)[: len(DATA)] == DATA
