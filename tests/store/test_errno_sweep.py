"""Each errno at each call that a store makes, from its start after a crash to its clean stop."""

import errno
import random
import sys

import pytest

from e2e.soak import always_or_in_soak, slow
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError, DiskError, NoSpaceError, SheepError, Status
from sheepfs.core.geometry import BLOCK_SIZE, data_object
from storaged.store.disk import NoDescriptorsError, disk_error
from store.helpers import commit, copy, flush, get, level, open_store, put, trim, trust
from store.packs import noise

pytestmark = slow

SYNCS = {"fdatasync", "fsync_dir", "syncfs"}
CHANGES = SYNCS | {"open", "pwrite", "punch", "truncate", "rename", "unlink", "mkdir"}
OPENS = {"open", "listdir", "lock", "fsync_dir"}
ALL = CHANGES | OPENS | {"pread", "pread_nowait"}
ERRNOS = {
    "ENOSPC": (NoSpaceError, CHANGES),
    "EDQUOT": (NoSpaceError, CHANGES),
    "EMFILE": (NoDescriptorsError, OPENS),
    "ENFILE": (NoDescriptorsError, OPENS),
    "EROFS": (DiskError, CHANGES),
    "EIO": (DiskError, ALL),
}
"""The class of each errno, and the calls that can fail with it."""
KEPT, BASE, HEIR = data_object(7, 0), data_object(7, 4), data_object(8, 4)
NEW, PULLED = data_object(7, 1), data_object(7, 2)


class OneFault(dict):
    """`FaultyDisk.faults` that fail the nth of some calls."""

    is_final = False

    def __init__(self, number, calls, nth):
        self.number, self.calls, self.left, self.hit = number, calls, nth, ""

    def get(self, name):
        self.left -= name in self.calls
        if self.left >= 0 or self.hit:
            return None
        self.hit = name
        # A temporary file may fail its sync: it is thrown away.
        self.is_final = name in SYNCS and sys._getframe(2).f_code.co_name != "replacing"
        return self.number


class Life:
    """What a daemon does with a store. `allowed`: what the first block of `KEPT` may hold."""

    def __init__(self):
        self.disk = FaultyDisk()
        store = open_store(self.disk)
        for oid in KEPT, BASE:
            put(store, oid, 0, noise(0) * 3, create=True)
        flush(store)
        copy(store, BASE, HEIR, BLOCK_SIZE, noise(1))
        flush(store)
        store.trim_marks()
        store.grow_log()
        put(store, KEPT, 0, noise(2))
        assert commit(store, 7)
        store.close(clean=False)
        self.allowed, self.token, self.store = [noise(2)], 0, None

    def open(self):
        self.store = open_store(self.disk)
        for oid in list(self.store.suspects):
            trust(self.store, oid)

    def write(self, block, make_durable):
        self.allowed.append(block)
        put(self.store, KEPT, 0, block)
        make_durable(self.store, 7)
        self.allowed = [block]

    def fence(self):
        self.store.directory.set_token(1, 5)
        self.token = 5

    def steps(self):
        yield self.open
        store = self.store
        yield self.fence
        yield lambda: store.directory.set_epoch(9)
        yield store.grow_log
        yield lambda: self.write(noise(3), commit)
        yield lambda: put(store, NEW, 0, noise(4), create=True)
        yield lambda: put(store, HEIR, 2 * BLOCK_SIZE + 1, b"ragged")
        yield lambda: store.punch(KEPT, BLOCK_SIZE, BLOCK_SIZE, store.get(KEPT).version)
        yield lambda: self.write(noise(5), flush)
        yield lambda: level(store, BASE, PULLED, 99, pg=2)
        yield lambda: store.quarantine(PULLED)
        yield lambda: store.quarantine(BASE)
        yield lambda: level(store, KEPT, BASE, 99)
        yield lambda: [store.remove_put_aside(item) for item in store.put_aside()]
        yield lambda: store.delete(BASE)
        yield lambda: store.delete(NEW)
        yield lambda: trim(store)
        yield store.trim_marks
        yield store.close

    def run(self):
        """Go on after errors for as long as the store does; return the first."""
        errors = []
        for step in self.steps():
            try:
                step()
            except SheepError as error:
                errors.append(error)
                if self.store is None or self.store.health.failed:
                    break
        return errors[0] if errors else None

    def assert_nothing_flushed_is_lost(self, seed):
        self.disk.faults = {}
        self.disk.power_cut(random.Random(seed))
        store = open_store(self.disk)
        for oid in {KEPT, HEIR}.intersection(store.suspects):
            store.accept_unverified(oid, 1)
        found = get(store, KEPT, 0, BLOCK_SIZE)
        for at in range(0, BLOCK_SIZE, 512):
            assert found[at : at + 512] in [block[at : at + 512] for block in self.allowed]
        assert get(store, HEIR, 0, 2 * BLOCK_SIZE) == noise(0) + noise(1)
        assert store.directory.tokens().get(1, 0) >= self.token


@pytest.mark.parametrize("name", ERRNOS)
def test_an_errno_has_exactly_one_class(name):
    error = disk_error(OSError(getattr(errno, name), name), "a call")
    classes = NoSpaceError, NoDescriptorsError, DiskError, CorruptError
    assert [each for each in classes if isinstance(error, each)] == [ERRNOS[name][0]]
    assert error.status == (Status.IO_ERROR if isinstance(error, DiskError) else Status.NO_SPACE)


@pytest.mark.parametrize(
    "name", always_or_in_soak(["ENOSPC", "EMFILE", "EIO"], ["EDQUOT", "ENFILE", "EROFS"])
)
def test_each_call_may_fail(name, monkeypatch):
    monkeypatch.setattr("storaged.store.intent_log.MIN_BLOCKS", 16)
    monkeypatch.setattr("storaged.store.startup._READERS", 1)
    expected, calls = ERRNOS[name]
    for nth in range(10_000):
        life = Life()
        fault = life.disk.faults = OneFault(getattr(errno, name), calls, nth)
        error = life.run()
        where = f"call {nth}, {fault.hit}: {error!r}"
        health = life.store and life.store.health
        assert not (fault.is_final and health and not health.failed), where
        if health and health.failed:
            assert health.was_short == (expected is not DiskError), where
            assert expected is DiskError or fault.is_final, where
        elif error is not None:
            assert isinstance(error, expected | CorruptError if name == "EIO" else expected), where
        life.assert_nothing_flushed_is_lost(nth)
        if not fault.hit:
            break
    assert error is None
    assert nth > 50
