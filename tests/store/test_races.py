"""What threads and the loop do at the same moment, with the moment chosen by the test."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import RetryableError
from sheepfs.core.geometry import data_object, make_layer
from storaged.store.disk import DiskHealth
from storaged.store.entry import SUSPECT, StoredObject
from storaged.store.format import META_OFFSET
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.objects import ObjectStore
from store.helpers import bad_blocks, copy, flush, get, open_store, put

_DATA = random.Random(6).randbytes(64 << 10)
A, B, *OTHERS = (data_object(make_layer(serial, 5, 3), 0) for serial in range(1, 40))


class InterruptedDisk(FaultyDisk):
    """Calls `meanwhile` once, within the next call of the method `moment`.

    A header that is read at that moment is torn, as by a write in another thread.
    """

    moment = ""

    def __init__(self) -> None:
        super().__init__()
        self.meanwhile: Callable[[], object] = lambda: None

    def _interrupt(self, moment: str) -> bool:
        if self.moment != moment:
            return False
        self.moment = ""
        self.meanwhile()
        return True

    def pread(self, fd: int, length: int, offset: int, /) -> bytes:
        data: bytes = super().pread(fd, length, offset)
        if offset == META_OFFSET and self._interrupt("pread"):
            return bytes(512) + data[512:]
        return data

    def fdatasync(self, fd: int, /) -> None:
        super().fdatasync(fd)
        self._interrupt("fdatasync")


def _read_others(store: ObjectStore) -> None:
    """Open so many objects that whatever may be closed is closed."""
    for _ in range(3):
        for oid in OTHERS:
            get(store, oid, 0, 4096)


def _opened(disk: FaultyDisk) -> ObjectStore:
    store = open_store(disk, reserve_bytes=0, max_open=4)
    put(store, A, 0, _DATA, create=True)
    for oid in OTHERS:
        put(store, oid, 0, _DATA[:4096], create=True)
    flush(store)
    return store


def test_an_object_that_was_being_made_when_looked_at_is_not_called_damaged() -> None:
    catalog = ObjectCatalog(DiskHealth(), 8)
    entry = StoredObject(A, 3, 0, state=SUSPECT)
    catalog.add(entry)
    assert isinstance(catalog.refusal(A), RetryableError)
    entry.state = 0
    assert isinstance(catalog.refusal(A), RetryableError)


def test_a_header_read_while_another_thread_writes_it_is_not_called_damaged() -> None:
    disk = InterruptedDisk()
    store = _opened(disk)
    _read_others(store)
    assert not store.is_open(A)
    disk.meanwhile = lambda: get(store, A, 0, 4096)
    disk.moment = "pread"
    assert get(store, A, 0, len(_DATA)) == _DATA
    assert not disk.moment
    assert list(store.suspects) == []


def test_an_heir_stays_open_while_it_gets_its_own_copy_whatever_is_flushed() -> None:
    disk = InterruptedDisk()
    store = _opened(disk)
    copy(store, A, B)
    flush(store)

    def flush_and_close() -> None:
        flush(store)
        _read_others(store)
        get(store, B, 0, 4096)

    disk.meanwhile = flush_and_close
    store.mark([B])
    disk.moment = "fdatasync"
    store.unshare(B, A)
    assert not disk.moment
    store.delete(A)
    flush(store)
    assert get(store, B, 0, len(_DATA)) == _DATA
    _read_others(store)
    assert get(store, B, 0, len(_DATA)) == _DATA
    assert bad_blocks(store, B) == []


def test_a_flush_covers_what_was_written_however_others_overlap() -> None:
    """An overlay's flush has two jobs: the end of an older one must not pass for a newer one's."""
    for seed in range(400):
        rng, disk = random.Random(seed), FaultyDisk()
        store = open_store(disk)
        put(store, A, 0, _DATA, create=True)
        copy(store, A, B)
        flush(store)
        blocks = rng.randint(2, 3)
        flushes = [_write_and_flush(store, block) for block in range(blocks)]
        begun = set()
        for _ in range(rng.randint(6, 14)):
            begun.add(block := rng.randrange(blocks))
            next(flushes[block], None)
        flush(store)
        disk.power_cut(rng)
        store = open_store(disk)
        store.accept_unverified(B, 1)
        for block in begun:
            assert get(store, B, block * 4096, 4096) == b"n" * 4096, seed


def _write_and_flush(store: ObjectStore, block: int) -> Iterator[None]:
    """Stop wherever the loop or a thread may do something else."""
    put(store, B, block * 4096, b"n" * 4096)
    job = store.begin_flush()
    while job is not None:
        yield
        job.run()
        yield
        job = store.end_flush(job)
