"""Data directories that hold less than their nodes acknowledged."""

from __future__ import annotations

import copy
import threading
from itertools import count

from fakes.faulty_disk import FaultyDisk


def copy_of(disk: FaultyDisk) -> FaultyDisk:
    """Return a snapshot of the file system, as a daemon that starts on it finds it."""
    fresh = {id(disk._lock): threading.RLock(), id(disk.calls): [], id(disk._next_fd): count(1000)}
    other = copy.deepcopy(disk, fresh)
    other.kill()
    return other


def put_file(disk: FaultyDisk, path: str, source: FaultyDisk | None) -> None:
    """Give a file the content that it has on another disk; without one, truncate it."""
    fd = disk.open(path, truncate=True)
    if source is not None:
        theirs = source.open(path)
        for block in source.stored_blocks(path):
            disk.pwrite(fd, source.pread(theirs, 4096, block * 4096), block * 4096)
        source.close(theirs)
    disk.fdatasync(fd)
    disk.close(fd)


def remove_file(disk: FaultyDisk, path: str) -> None:
    """Remove a file durably."""
    disk.unlink(path)
    disk.fsync_dir(path.rpartition("/")[0])
