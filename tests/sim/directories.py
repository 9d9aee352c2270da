"""Data directories that hold less than their nodes acknowledged."""

from __future__ import annotations

import copy
import threading
from itertools import count

from fakes.drive import Drive
from fakes.faulty_disk import BLOCK, FaultyDisk
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from storaged.store.rows import Block, Patch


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


def roll_back(disk: FaultyDisk, oid: int, earlier: FaultyDisk) -> None:
    """Make one object of a stopped node what it was on an earlier disk."""
    with Drive(earlier).view() as old, Drive(disk).view() as new:
        blocks = dict(enumerate(map(Block, old.blocks(oid, range(BLOCKS_PER_OBJECT)))))
        row = Patch(oid, new.version(oid), 0, old.version(oid), 0, blocks)
    Drive(disk).apply([row])


def lose_content(disk: FaultyDisk, oid: int) -> None:
    """Turn an object's blocks into zeros."""
    with Drive(disk).view() as view:
        for path, offset in (*view.places(oid).values(), *view.logged(oid).values()):
            disk.replace_block(path, offset // BLOCK, bytes(BLOCK))


def remove_file(disk: FaultyDisk, path: str) -> None:
    """Remove a file durably."""
    disk.unlink(path)
    disk.fsync_dir(path.rpartition("/")[0])
