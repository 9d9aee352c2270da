"""An unaligned write is read back only for the intent log."""

from fakes.faulty_disk import FaultyDisk
from store.helpers import put
from store.test_intent_log import A, prepared


def test_blocks_that_the_log_does_not_keep_are_not_read_back(monkeypatch):
    disk = FaultyDisk()
    store = prepared(disk)
    reads, read = [], disk.pread_nowait
    monkeypatch.setattr(disk, "pread_nowait", lambda *what: reads.append(what) or read(*what))
    put(store, A, 100, b"kept")
    while_kept = len(reads)
    store.directory.tracker.needs_sync(store.get(A))
    reads.clear()
    put(store, A, 100, b"not kept")
    assert len(reads) == while_kept - 1
