"""Without room, inodes or descriptors the store refuses what needs them, and goes on (I14)."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE, data_object
from storaged.monitoring.headroom import headroom
from storaged.store.disk import FileDisk
from unit.storaged.legacy.rig import SIZES
from unit.storaged.legacy.serving import started
from unit.storaged.store import packs

FIRST = data_object(7, 0)


def test_a_reserve_of_inodes_is_kept() -> None:
    disk = FaultyDisk()
    disk.most_files = 100
    directory = started(disk).directory
    for number in range(directory.space.inodes().free):
        directory.space.check_inode()
        disk.open(f"tmp/{number}", create=True)
    with pytest.raises(NoSpaceError, match="inodes"):
        directory.space.check_inode()
    assert disk.inodes().free == 5
    assert headroom(directory) == {"inodes": {"total": 100, "free": 0}}


def test_the_default_reserve_is_five_percent() -> None:
    disk = FaultyDisk()
    disk.capacity = 1 << 30
    store = started(disk, reserve_bytes=None).store
    free = disk.space().free + store._segments.pooled_bytes
    assert store.usage()[:2] == (1 << 30, free - (1 << 30) // 20)


async def test_an_acknowledged_write_may_use_half_the_reserve() -> None:
    node, written = started(disk := FaultyDisk(), reserve_bytes=2 << 20), 0
    disk.fill(5 << 19)
    for early, kept in (False, 2 << 20), (True, 1 << 20):
        with suppress(NoSpaceError):
            while True:
                await node.put(FIRST, written, packs.NEW * 4, early=early)
                written += 4 * BLOCK_SIZE
        assert abs(disk.space().free - kept) <= SIZES.pool * BLOCK_SIZE


def test_a_directory_is_synced_without_a_new_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def none_left(*args: object, **kwargs: object) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    synced = []
    disk = FileDisk(tmp_path)
    # The real call would wait for all that other tests have written.
    disk._libc.syncfs = lambda fd: synced.append(fd) or 0
    with monkeypatch.context() as patched:
        patched.setattr(os, "open", none_left)
        disk.has_reliable_syncfs = True
        disk.fsync_dir("")
        assert len(synced) == 1
        disk.has_reliable_syncfs = False
        with pytest.raises(OSError, match="Too many"):
            disk.fsync_dir("")


def test_a_daemon_reports_its_descriptors(tmp_path: Path) -> None:
    store = started(FileDisk(tmp_path)).store
    found = headroom(store._directory)["descriptors"]
    store.close()
    assert 3 < found["open"] <= found["limit"]
