"""A crash makes neither a stale file current, nor an interrupted write an error."""

import random
from itertools import count

import pytest

from e2e.soak import slow
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.offline.offline_directory import OfflineDirectory
from storaged.offline.salvage import Salvage
from storaged.store.disk import FileDisk
from storaged.store.patch import PatchBuilder
from store.helpers import flush, put
from store.test_intent_log import (
    A,
    blocks,
    content,
    life_until,
    logged,
    prepared,
    start,
)


@pytest.mark.parametrize("lost", ["write", "lineage"])
def test_a_stale_file_gets_the_logged_blocks_and_keeps_its_version(tmp_path, lost):
    store = prepared(FileDisk(tmp_path))
    file, version = tmp_path / store.get(A).path, store.get(A).version
    before = file.read_bytes()
    if lost == "write":
        put(store, A, 0, blocks("b"))
    else:
        store.accept_unverified(A, 7)
    flush(store)
    logged(store, A, 1, "c")
    logged(store, A, 2, "d")
    store.close(clean=False)
    file.write_bytes(before)
    with OfflineDirectory.open(tmp_path) as directory:
        found = Salvage([directory]).object(A)
    assert (found.version, found.outdated) == (version, True)
    assert "lacks flushed writes" in found.problems[0]
    store = start(FileDisk(tmp_path))
    assert (store.get(A).version, content(store, A)) == (version, blocks("acda"))
    store.close()


@slow
def test_a_crash_alone_leaves_nothing_that_counts_as_stale_or_damaged():
    rng = random.Random(2)
    for calls in count():
        if (ended := life_until(calls, rng)) is None:
            break
        life, disk = ended
        store = start(disk)
        assert not store.directory.files.indexed
        assert not store.directory.lost_flushes
        for oid in filter(store.suspects.__contains__, life.allowed):
            if doubts := store.doubts(oid):
                assert not doubts.damaged
                assert all("0" in life.allowed[oid][i] for i in doubts.zeros)
            store.accept_unverified(oid, 0)


def test_a_flush_during_a_patch_keeps_the_checksums():
    prepared(disk := FaultyDisk()).close()
    store = start(disk)
    store.mark([A])
    store.begin_patch(A, PatchBuilder(store.digests(A)).patch(1 << 40, 0), pool=3, pg=0)
    flush(store)
    disk.kill()
    disk.rot(store.get(A).path, BLOCK_SIZE)
    assert start(disk).doubts(A).blocks == {1}
