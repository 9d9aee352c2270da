"""A read-only start finds what a real one does, on a disk that refuses every change."""

import errno

import pytest

from storaged.offline.readonly import ReadOnlyDisk
from storaged.store.disk import FileDisk
from storaged.store.rows import NOTHING
from storaged.store.segments.store import QUARANTINE, ReadOnlyStore
from unit.storaged.store.segments.model import SIZE, START, Story
from unit.storaged.store.segments.rig import SMALL, Rig, block, checked, oid

CHANGES = "pwrite punch truncate fdatasync fsync_dir syncfs rename unlink mkdir"


def content(call):
    return {
        name: (call("table", name), call("read", [(name, START, SIZE)]), call("verify", name))
        for name, *_ in call("list", range(QUARANTINE.stop), 100)
    }


def offline_content(disk):
    def call(operation, *arguments):
        getattr(store, operation)(*arguments, (replies := []).append)
        return checked(*replies)

    store = ReadOnlyStore(disk, SMALL)
    found = content(call)
    store.close()
    return found


class Inspected(Story):
    def recover(self):
        disk = self.rig.disk
        disk.power_cut(self.rng)
        disk.fatal, disk.faults = None, dict.fromkeys(CHANGES.split(), errno.EROFS)
        found = offline_content(disk)
        disk.faults = {}
        self.rig.open()
        assert found == content(self.rig.call)


@pytest.mark.parametrize("seed", range(8))
def test_a_crashed_store_reads_as_after_its_next_start(seed):
    Inspected(seed).run()


def test_a_real_directory_with_a_log_and_bad_copies_is_read_and_left_as_it_is(tmp_path):
    rig = Rig(disk=FileDisk(tmp_path))
    rig.write(oid(1), 160, block(1) * 20, NOTHING)
    rig.used()
    rig.write(oid(1), 165, block(2))
    rig.write(oid(2), 166, block(3), oid(1))
    rig.call("flush")
    expected = content(rig.call)
    rig.store.close()
    for name in "manifest", "tables/0":
        (tmp_path / name).write_bytes(b"bad")
    files = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert offline_content(ReadOnlyDisk(tmp_path)) == expected
    assert files == {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
