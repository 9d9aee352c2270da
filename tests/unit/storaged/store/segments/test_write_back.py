"""The store measures its drive, writes to it in slices, and tells how much to slow writers down."""

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.rows import NOTHING
from storaged.store.segments.checkpoints import REPLAY_S
from storaged.store.segments.write_back import requests_for, slices
from storaged.store.workers import Unpaced
from unit.storaged.store.segments.rig import MEDIUM, Rig, block, oid

REQUEST_S = 0.01


class HardDisk(FaultyDisk, Unpaced):
    """A sync takes `REQUEST_S` for each dirty extent. The drive is also the store's clock."""

    def __init__(self, slice_s=0.25):
        super().__init__()
        self._slice_s, self.time_s, self.syncs_s, self.touched = slice_s, 0.0, [], {}

    def now(self):
        return self.time_s

    def slice_s(self):
        return self._slice_s

    def pwrite(self, fd, data, offset, /):
        first = offset // BLOCK_SIZE
        self.touched.setdefault(fd, set()).update(range(first, first + len(data) // BLOCK_SIZE))
        return super().pwrite(fd, data, offset)

    def fdatasync(self, fd, /):
        self.syncs_s.append(REQUEST_S * requests_for(self.touched.pop(fd, ())))
        self.time_s += self.syncs_s[-1]
        super().fdatasync(fd)


def filled(disk):
    """Return a store that has measured its drive."""
    rig = Rig(MEDIUM._replace(log=8192), disk)
    for index in range(3):
        rig.write(oid(1, index), 0, block(1) * 1024, NOTHING)
    rig.call("settle")
    rig.restart()
    rig.store.pace(disk)
    for _ in range(20):
        scatter(rig, 25)
        rig.call("flush")
        rig.rest()
    disk.syncs_s.clear()
    return rig


def scatter(rig, count):
    for _ in range(count):
        index, number = divmod(2 * rig.version % 3072, 1024)
        rig.write(oid(1, index), number, block(2))


def test_slices_have_every_block_once_and_count_extents():
    blocks = dict.fromkeys([*range(1000, 1320), *range(0, 200, 2)], b"")
    parts = list(slices(blocks, lambda: 10))
    assert [address for part, _ in parts for address in part] == sorted(blocks)
    assert sum(requests for _, requests in parts) == 101 + 420 / 32
    assert all(10 < requests < 11.1 for _, requests in parts[:-1])


@pytest.mark.parametrize(("slice_s", "longest_s"), [(0.25, 0.3), (0.004, 0.11)])
def test_no_sync_takes_longer_than_a_slice(slice_s, longest_s):
    rig = filled(disk := HardDisk(slice_s))
    scatter(rig, 200)
    rig.call("settle")
    assert longest_s / 2 < max(disk.syncs_s) <= longest_s


def test_writers_pause_the_longer_the_more_waits_for_the_drive():
    rig, delays_s = filled(HardDisk()), []
    rig.call("settle")
    for _ in range(3):
        delays_s.append(rig.store.write_delay_s(1, BLOCK_SIZE))
        scatter(rig, 50)
        rig.store._journal.place_soon()
    assert delays_s == pytest.approx([0, REQUEST_S, 10 * REQUEST_S], rel=0.4)
    rig.rest()
    assert rig.store.write_delay_s(1, BLOCK_SIZE) == 0


def test_a_start_after_a_crash_has_seconds_of_work_for_the_drive():
    rig = filled(disk := HardDisk())
    for _ in range(20):
        scatter(rig, 50)
        rig.call("flush")
        rig.rest()
    disk.syncs_s.clear()
    rig.restart()
    assert max(disk.syncs_s) < 1.5 * REPLAY_S
