"""One store on a real file system, whose disk loses what no cache flush has covered."""

import gc
import os

import pytest
from store.helpers import copy, flush, get, open_store, put, trust
from store.test_direct_appends import direct_writer, queue, wait_ended
from store.test_intent_log import HEIR, LAYER, A, B, blocks, logged

from e2e.power import LosableDisk, missing
from sheepctl.setup import steps
from sheepfs.core.errors import DiskError
from sheepfs.identity import files
from storaged.store.disk import FileDisk


@pytest.fixture(params=["ext4", "xfs"])
def losable(request, tmp_path):
    if reason := missing(request.param):
        pytest.skip(reason)
    disk = LosableDisk(tmp_path / "image", tmp_path / "disk", request.param)
    yield disk
    disk.unmount()


def power_cycle(disk):
    disk.cut()
    gc.collect()  # A FileDisk keeps its directory open.
    disk.unmount()
    disk.mount()


def test_the_device_loses_what_was_written_back_but_not_flushed(losable):
    with open(losable.path / "file", "wb", buffering=0) as file:
        file.write(b"a" * 4096)
        os.fsync(file.fileno())
        os.pwrite(file.fileno(), b"b" * 4096, 0)
        FileDisk(losable.path).write_out(file.fileno())
    power_cycle(losable)
    assert (losable.path / "file").read_bytes() == b"a" * 4096


def test_identity_files_and_settings_are_durable_once_written(losable):
    path = losable.path / "etc/sheepfs/file"
    for content, write in (
        ("new", lambda: files.write(path, b"new", 0o600)),
        ("renewed", lambda: files.replace(path, b"renewed")),
        ("A=1", lambda: steps.write(path, "A=1")),
    ):
        write()
        power_cycle(losable)
        assert path.read_text() == content


def test_a_flush_of_many_overwritten_objects_gets_past_the_cache(losable):
    oids = range(1, 25)
    store = open_store(FileDisk(losable.path))
    for oid in oids:
        put(store, oid, 0, b"a" * 4096, create=True)
    flush(store)
    for oid in oids:
        put(store, oid, 0, b"b" * 4096)
    job = store.begin_flush()
    # A neighbour commits the journal, so that XFS has no reason of its own to flush the cache.
    store.directory.write_note("neighbour", b"x")
    job.run()
    store.close(clean=False)
    del store, job
    power_cycle(losable)
    store = open_store(FileDisk(losable.path))
    for oid in oids:
        trust(store, oid)
    found = {get(store, oid, 0, 1) for oid in oids}
    store.close()
    del store
    gc.collect()
    assert found == {b"b"}


def test_commits_that_only_the_intent_log_has_survive_power_cuts(losable):
    def opened():
        store = open_store(FileDisk(losable.path))
        assert store.grow_log()
        return store

    store = opened()
    for oid in A, B:
        put(store, oid, 0, blocks("aaaa"), create=True)
    copy(store, A, HEIR)
    flush(store)
    logged(store, HEIR, 1, "b0")
    logged(store, B, 0, "cc")
    # A sync of the file, which the entries before it must not undo.
    put(store, B, 0, blocks("d"))
    flush(store, LAYER)
    logged(store, B, 3, "ef")
    paths = [losable.path / store.get(oid).path for oid in (HEIR, B)]
    for turn in range(2):
        store.close(clean=False)
        del store
        power_cycle(losable)
        stored = [path.read_bytes()[: 5 * 4096] for path in paths]
        # The second time, the replay must have got past the cache: its log is gone.
        assert stored == [blocks(x) for x in (("00000", "dcaa0"), ("0b000", "dcaef"))[turn]]
        store = opened()
    for oid in HEIR, B:
        trust(store, oid)
    found = [get(store, oid, 0, 4 * 4096) for oid in (HEIR, B)]
    store.close()
    del store
    gc.collect()
    assert found == [blocks("ab0a"), blocks("dcae")]


def test_a_direct_append_gets_past_the_cache_and_fails_without_power(losable):
    store = open_store(FileDisk(losable.path))
    writer = direct_writer(store)
    put(store, A, 0, blocks("aaaa"), create=True)
    flush(store)
    for block, letters in (1, "bc"), (2, "d"):
        queue(store, block, letters)
        assert store.log.start_commit()
        wait_ended(writer)
        assert store.log.end_commit()
    queue(store, 4, "e")
    losable.cut()
    assert store.log.start_commit()
    with pytest.raises(DiskError):
        store.log.end_commit()
    store.close(clean=False)
    del store
    gc.collect()
    losable.unmount()
    losable.mount()
    store = open_store(FileDisk(losable.path))
    trust(store, A)
    found = get(store, A, 0, 4 * 4096)
    store.close()
    del store
    gc.collect()
    assert found == blocks("abda")
