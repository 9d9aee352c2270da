"""The conformance tests that the real disk and FaultyDisk both pass, and FaultyDisk's own."""

from __future__ import annotations

import random
import time
from pathlib import Path

import pytest

from fakes.faulty_disk import FaultyDisk
from storaged.store.disk import Disk, FileDisk, read_file, replace_file, write_all


@pytest.fixture(params=["file", "faulty"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Disk:
    return FileDisk(tmp_path) if request.param == "file" else FaultyDisk()


def _make(disk: Disk, path: str, data: bytes = b"") -> int:
    fd = disk.open(path, create=True)
    write_all(disk, fd, data, 0)
    return fd


def test_what_was_written_is_read_back_and_gaps_are_zeros(disk: Disk) -> None:
    fd = _make(disk, "a", b"head")
    assert disk.pwrite(fd, b"tail", 10_000) == 4
    assert disk.pread(fd, 20_000, 0) == b"head" + bytes(9_996) + b"tail"
    assert disk.pread(fd, 10, 30_000) == b""
    disk.close(fd)


def test_what_was_just_written_is_in_memory(disk: Disk) -> None:
    fd = _make(disk, "a", b"x" * 8192)
    buffer = bytearray(4096)
    try:
        assert disk.pread_nowait(fd, buffer, 4096) == 4096
    except BlockingIOError:
        pytest.skip("not applicable: this file system has no RWF_NOWAIT")
    assert buffer == b"x" * 4096
    disk.close(fd)


def test_a_hint_changes_nothing_and_may_pass_the_end(disk: Disk) -> None:
    fd = _make(disk, "a", b"x" * 8192)
    disk.prefetch(fd, 1 << 20, 4096)
    assert disk.pread(fd, 9000, 0) == b"x" * 8192
    disk.close(fd)


def test_a_punched_range_reads_as_zeros_and_keeps_the_size(disk: Disk) -> None:
    fd = _make(disk, "a", b"x" * 20_000)
    disk.punch(fd, 1_000, 10_000)
    assert disk.pread(fd, 30_000, 0) == b"x" * 1_000 + bytes(10_000) + b"x" * 9_000
    disk.close(fd)


def test_a_file_tells_when_it_was_written_and_reading_is_no_change(disk: Disk) -> None:
    before = time.time()
    fd = _make(disk, "a", b"x" * 8192)
    written = disk.changed(fd)
    assert before - 2 <= written <= time.time() + 2  # File systems have coarse clocks.
    disk.pread(fd, 10, 0)
    disk.fdatasync(fd)
    disk.close(fd)
    fd = disk.open("a")
    assert disk.changed(fd) == written
    disk.punch(fd, 0, 4096)
    assert disk.changed(fd) >= written
    disk.set_changed(fd, 1_000_000.0)
    assert disk.changed(fd) == 1_000_000.0
    disk.close(fd)


def test_truncate_cuts_and_growing_again_gives_zeros(disk: Disk) -> None:
    fd = _make(disk, "a", b"x" * 10_000)
    disk.truncate(fd, 5_000)
    disk.truncate(fd, 10_000)
    assert disk.pread(fd, 20_000, 0) == b"x" * 5_000 + bytes(5_000)
    disk.close(fd)


def test_open_with_truncate_empties_the_file(disk: Disk) -> None:
    disk.close(_make(disk, "a", b"x" * 100))
    fd = disk.open("a", truncate=True)
    assert disk.pread(fd, 100, 0) == b""
    disk.close(fd)


def test_opening_what_is_not_there_is_refused(disk: Disk) -> None:
    with pytest.raises(FileNotFoundError):
        disk.open("a")
    with pytest.raises(FileNotFoundError):
        disk.open("no/a", create=True)


def test_an_unlinked_file_is_readable_while_open(disk: Disk) -> None:
    fd = _make(disk, "a", b"data")
    disk.unlink("a")
    assert disk.listdir("") == []
    assert disk.pread(fd, 4, 0) == b"data"
    disk.fdatasync(fd)
    disk.close(fd)
    with pytest.raises(FileNotFoundError):
        disk.unlink("a")


def test_rename_replaces_across_directories(disk: Disk) -> None:
    disk.mkdir("d")
    disk.close(_make(disk, "d/a", b"old"))
    disk.close(_make(disk, "b", b"new"))
    disk.rename("b", "d/a")
    disk.fsync_dir("d")
    disk.fsync_dir("")
    assert read_file(disk, "d/a") == b"new"
    assert disk.listdir("") == ["d"]


def test_making_a_directory_twice_is_refused(disk: Disk) -> None:
    disk.mkdir("d")
    with pytest.raises(FileExistsError):
        disk.mkdir("d")


def test_a_lock_is_held_until_its_descriptor_closes(disk: Disk) -> None:
    fd = disk.lock("lock")
    with pytest.raises(BlockingIOError):
        disk.lock("lock")
    disk.close(fd)
    disk.close(disk.lock("lock"))


def test_space_is_positive_and_syncfs_works(disk: Disk) -> None:
    total, free = disk.space()
    assert 0 < free <= total
    disk.syncfs()


def test_no_more_inodes_are_free_than_there_are(disk: Disk) -> None:
    total, free = disk.inodes()
    assert 0 < free <= total or total == free == 0


def test_a_disk_counts_what_it_has_written(tmp_path: Path) -> None:
    disk = FileDisk(tmp_path)
    before = disk.activity()
    if before is None:
        pytest.skip("not applicable: this file system is on no single block device")
    fd = _make(disk, "a", b"x" * 8192)
    disk.fdatasync(fd)
    disk.close(fd)
    after = disk.activity()
    assert after is not None
    assert after.written > before.written
    assert before.busy_ms <= after.busy_ms <= 1000 * time.clock_gettime(time.CLOCK_BOOTTIME)


def test_replace_file_leaves_no_temporary_file(disk: Disk) -> None:
    disk.mkdir("tmp")
    replace_file(disk, "a", b"one")
    replace_file(disk, "a", b"two")
    assert read_file(disk, "a") == b"two"
    assert disk.listdir("tmp") == []


def test_punch_falls_back_to_zeros_where_holes_cannot_be_made(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FileDisk(tmp_path)

    class NoHoles:
        @staticmethod
        def fallocate(*_: int) -> int:
            import ctypes
            import errno

            ctypes.set_errno(errno.EOPNOTSUPP)
            return -1

    monkeypatch.setattr(disk, "_libc", NoHoles())
    fd = _make(disk, "a", b"x" * 100)
    disk.punch(fd, 10, 20)
    assert disk.pread(fd, 100, 0) == b"x" * 10 + bytes(20) + b"x" * 70
    disk.truncate(fd, 1 << 20)
    before = disk.allocated(fd)
    disk.punch(fd, 0, 1 << 20)
    assert (disk.pread(fd, 100, 0), disk.allocated(fd)) == (bytes(100), before)
    disk.close(fd)


def test_a_power_cut_keeps_what_was_synced() -> None:
    for seed in range(20):
        disk = FaultyDisk()
        disk.mkdir("tmp")
        disk.fsync_dir("")
        replace_file(disk, "a", b"kept" * 5000)
        fd = disk.open("a")
        disk.pwrite(fd, b"lost", 4096)
        disk.power_cut(random.Random(seed))
        assert read_file(disk, "a")[:4096] == b"kept" * 1024


def test_a_name_that_was_given_up_does_not_come_back_after_its_new_one_is_durable() -> None:
    for seed in range(10):
        disk = FaultyDisk()
        disk.mkdir("tmp")
        disk.close(_make(disk, "tmp/a"))
        disk.rename("tmp/a", "b")
        disk.fsync_dir("")
        disk.power_cut(random.Random(seed))
        assert "b" in disk.listdir("")
        assert "tmp" not in disk.listdir("") or disk.listdir("tmp") == []


def test_power_cuts_lose_keep_and_tear_what_was_not_synced() -> None:
    outcomes = set()
    for seed in range(60):
        disk = FaultyDisk()
        fd = _make(disk, "a", bytes(4096))
        disk.fdatasync(fd)
        disk.fsync_dir("")
        disk.pwrite(fd, b"x" * 4096, 0)
        disk.close(_make(disk, "b"))
        disk.power_cut(random.Random(seed))
        found = read_file(disk, "a").count(b"x")
        outcomes.add("all" if found == 4096 else "torn" if found else "none")
        outcomes.add("named" if "b" in disk.listdir("") else "nameless")
    assert outcomes == {"all", "torn", "none", "named", "nameless"}


def test_a_full_faulty_disk_writes_what_fits_and_then_refuses() -> None:
    disk = FaultyDisk()
    disk.capacity = 8192
    fd = disk.open("a", create=True)
    assert disk.pwrite(fd, bytes(12_288), 0) == 8192
    with pytest.raises(OSError, match="No space"):
        disk.pwrite(fd, b"x", 8192)
    disk.close(fd)
