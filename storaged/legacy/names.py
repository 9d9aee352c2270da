"""The names of old object files and of their logs.

Always holds: files with names that the store does not use are left alone.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from sheepfs.core.geometry import RETIRED, format_oid, object_path
from storaged.store import superblock
from storaged.store.disk import Disk, trusts_syncfs

log = logging.getLogger(__name__)
MARKS, CHANGES, CLEAN, RUNNING = "dirty.log", "tmp/changes", "index", "tmp/running.index"


class FileName(NamedTuple):
    """What the path of an object's file tells. Only paths in quarantine have a `version`."""

    oid: int
    pool: int
    pg: int
    version: int = 0

    @property
    def path(self) -> str:
        """The path of the object's file in the data directory."""
        return object_path(self.oid, self.pool, self.pg)


def sync_leftovers(disk: Disk, marked: AbstractSet[int] | None) -> None:
    """Make durable what a killed process left in memory: nothing else would sync it (OSError).

    `marked`: the objects that may have been dirty; None: all.
    """
    disk.syncfs()
    # Any file will do to flush the disk's cache.
    _sync_file(disk, superblock.NAME)
    if trusts_syncfs(disk):
        return
    for entry in object_files(disk):
        if marked is None or entry.oid in marked:
            _sync_file(disk, entry.path)
    groups = [f"objects/{pool}/{pg:04x}" for pool, pg in stored_groups(disk)]
    pools = sorted({group.rpartition("/")[0] for group in groups})
    for directory in (*groups, *pools, "objects", "quarantine", "tmp", ""):
        disk.fsync_dir(directory)


def _sync_file(disk: Disk, path: str) -> None:
    fd = disk.open(path)
    try:
        disk.fdatasync(fd)
    finally:
        disk.close(fd)


def object_files(disk: Disk) -> Iterator[FileName]:
    """Yield an entry for each object file, by its name alone (OSError)."""
    for pool, pg in stored_groups(disk):
        for oid in _objects_in(disk, (pool, pg)):
            yield FileName(oid, pool, pg)


def stored_groups(disk: Disk) -> Iterator[tuple[int, int]]:
    """Return the pools and numbers of the placement groups that have a directory (OSError)."""
    for pool in _numbers(disk, "objects", 10, 1, range(1, 256)):
        for pg in _numbers(disk, f"objects/{pool}", 16, 4, range(1 << 16)):
            yield pool, pg


def _objects_in(disk: Disk, group: tuple[int, int]) -> list[int]:
    """Return the ids of the objects of a placement group whose files are there (OSError)."""
    pool, pg = group
    return _numbers(disk, f"objects/{pool}/{pg:04x}", 16, 16, range(1 << 64))


def quarantine_path(disk: Disk, entry: FileName) -> str:
    """Return a free name in quarantine for an object's file (OSError).

    It is found by probing: after a large delete there may be too many names to list.
    """
    stem = f"quarantine/{format_oid(entry.oid)}.{entry.version:016x}"
    number = 0
    while _is_there(disk, f"{stem}.{number}"):
        number += 1
    return f"{stem}.{number}"


def _is_there(disk: Disk, path: str) -> bool:
    try:
        disk.close(disk.open(path))
    except FileNotFoundError:
        return False
    return True


def is_removed(name: str) -> bool:
    """Return whether a file in `tmp/` is a deleted object that has yet to be freed."""
    return name.startswith("removed.") and name.removeprefix("removed.").isdecimal()


def _numbers(disk: Disk, path: str, base: int, width: int, allowed: range) -> list[int]:
    """Return the numbers that name the entries of a directory; other names are logged."""
    result = []
    for name in disk.listdir(path):
        try:
            number = int(name, base)
        except ValueError:
            number = -1
        digits = f"{number:0{width}{'x' if base == 16 else 'd'}}"
        if number in allowed and digits == name:
            result.append(number)
        elif not name.endswith(RETIRED):
            log.warning("%s/%s is not a file of sheepfs, and is left alone", path, name)
    return result
