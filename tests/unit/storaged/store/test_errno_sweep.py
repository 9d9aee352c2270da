"""Each errno at each call that a store makes, from its start after a crash to its clean stop."""

import errno
import random
import sys

import pytest

from e2e.soak import always_or_in_soak, gate_cases, slow
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError, DiskError, NoSpaceError, SheepError, Status
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import NoDescriptorsError, disk_error
from storaged.store.rows import Delete
from storaged.store.waiting import ask, when_ready
from unit.storaged.legacy.rig import twin
from unit.storaged.legacy.serving import pull, serving, started
from unit.storaged.store.packs import noise
from unit.storaged.store.segments.rig import oid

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
KEPT, NEW, BASE, HEIR = oid(1), oid(1, 1), oid(1, 4), oid(2, 4)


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

    def __init__(self, disk):
        self.disk, self.allowed, self.token, self.store = disk, [noise(2)], 0, None

    async def open(self):
        self.node = started(self.disk)
        self.store = self.node.store

    async def write(self, block):
        self.allowed.append(block)
        await self.node.put(KEPT, 0, block)
        await self.node.commit()
        self.allowed = [block]

    def fence(self):
        self.store._directory.set_token(1, 5)
        self.token = 5

    async def empty_quarantine(self):
        for item in await self.node.store.quarantined():
            await when_ready(self.store.change, Delete(item.store_name, item.version))

    def steps(self, peer):
        yield self.open()
        node, store = self.node, self.store
        yield when_ready(self.fence)
        yield when_ready(store._directory.set_epoch, 9)
        yield self.write(noise(3))
        for first in range(0, 288, 48):  # They need a further segment.
            yield node.put(NEW, first * BLOCK_SIZE, noise(4) * 48)
        yield node.put(HEIR, 2 * BLOCK_SIZE + 1, b"ragged")
        yield node.put(KEPT, BLOCK_SIZE, BLOCK_SIZE)
        yield self.write(noise(5))
        yield when_ready(store.quarantine, BASE)
        yield pull(node, BASE, peer)
        yield self.empty_quarantine()
        yield when_ready(store.delete, BASE)
        yield when_ready(store.delete, NEW)
        yield ask(store._segments.settle)
        yield when_ready(store.close)

    async def run(self, peer):
        """Go on after errors for as long as the store does; return the first."""
        errors = []
        for step in self.steps(peer):
            try:
                await step
            except SheepError as error:
                errors.append(error)
                if self.store is None or self.store.health.failed:
                    break
        return errors[0] if errors else None

    async def assert_nothing_flushed_is_lost(self, seed):
        self.disk.faults = {}
        self.disk.power_cut(random.Random(seed))
        node = started(self.disk)
        assert await node.get(KEPT) in self.allowed
        assert await node.get(HEIR, 0, 2) == noise(0) + noise(1)
        assert node.directory.tokens().get(1, 0) >= self.token


async def crashed():
    async with serving(disk := FaultyDisk()) as node:
        for name in KEPT, BASE:
            await node.put(name, 0, noise(0) * 3)
        await node.put(HEIR, BLOCK_SIZE, noise(1), BASE)
        await ask(node.store._segments.settle)
        await node.put(KEPT, 0, noise(2))
        await node.commit()
    return disk


@gate_cases("ENOSPC", "EIO")
@pytest.mark.parametrize("name", ERRNOS)
def test_an_errno_has_exactly_one_class(name):
    error = disk_error(OSError(getattr(errno, name), name), "a call")
    classes = NoSpaceError, NoDescriptorsError, DiskError, CorruptError
    assert [each for each in classes if isinstance(error, each)] == [ERRNOS[name][0]]
    assert error.status == (Status.IO_ERROR if isinstance(error, DiskError) else Status.NO_SPACE)


@pytest.mark.parametrize(
    "name", always_or_in_soak(["ENOSPC", "EMFILE", "EIO"], ["EDQUOT", "ENFILE", "EROFS"])
)
async def test_each_call_may_fail(name):
    peer = started(twin(disk := await crashed()))
    expected, calls = ERRNOS[name]
    for nth in range(10_000):
        life = Life(twin(disk))
        fault = life.disk.faults = OneFault(getattr(errno, name), calls, nth)
        error = await life.run(peer)
        where = f"call {nth}, {fault.hit}: {error!r}"
        health = life.store and life.store.health
        assert not (fault.is_final and health and not health.failed), where
        if health and health.failed:
            assert health.was_short == (expected is not DiskError), where
            # The store accepts rows for blocks that it has allocated, and cannot take them back.
            is_allocated = fault.hit == "pwrite" and "segment store" in str(health.failed)
            assert expected is DiskError or fault.is_final or is_allocated, where
        elif fault.is_final and expected is not DiskError:
            assert isinstance(error, expected | NoSpaceError), where  # The start is repeated.
        elif error is not None:
            assert isinstance(error, expected | CorruptError if name == "EIO" else expected), where
        await life.assert_nothing_flushed_is_lost(nth)
        if not fault.hit:
            break
    assert error is None
    assert nth > 20
