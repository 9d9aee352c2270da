"""Where the workers of a mount are: those of /mnt/vdis are /mnt/vdis.sheepfs-workers/1, 2, …

They lie beside the mount point, so the permissions of its parents protect them too.

Always holds:
- A worker is recognized by its path alone. That is also the end of its name as a disk's holder.
  So the folder has a name that nobody gives a mount point by chance.
"""

from __future__ import annotations

import os
import re
from pathlib import PurePath

from sheepfs.runtime import mountinfo

_WORKER = re.compile(r"(.+)\.sheepfs-workers/([1-9][0-9]*)", re.DOTALL)


def folder(front: str) -> str:
    """Return the folder with the mount points of a mount's workers."""
    return f"{front}.sheepfs-workers"


def path(front: str, number: int) -> str:
    """Return the mount point of a worker; their numbers begin at 1."""
    return f"{folder(front)}/{number}"


def number_of(mountpoint: str) -> int:
    """Return the number of the worker at a mount point; 0 for any other mount."""
    found = _WORKER.fullmatch(mountpoint)
    return int(found[2]) if found else 0


def front_of(mountpoint: str) -> str:
    """Return the mount point that programs name: a worker's front, or else the same one."""
    found = _WORKER.fullmatch(mountpoint)
    return found[1] if found else mountpoint


def are_siblings(one: str, other: str) -> bool:
    """Return whether two holders, named `host:pid:mountpoint`, are two processes of one mount."""
    first, second = (
        (name.partition(":")[0], front_of(name.split(":", 2)[-1])) for name in (one, other)
    )
    return one != other and first == second


def is_in_worker(file: str) -> bool:
    """Return whether a path leads through the mount point of a worker."""
    return any(number_of(str(above)) for above in PurePath(file).parents)


def is_same_file(one: os.stat_result, other: os.stat_result) -> bool:
    """Like `os.path.samestat`, but a disk is the same file in a mount and in its workers."""
    if one.st_ino != other.st_ino or one.st_dev == other.st_dev:
        return os.path.samestat(one, other)
    mounts = mountinfo.read()
    first, second = (
        {front_of(str(mount.path)) for mount in mounts if mount.device == file.st_dev}
        for file in (one, other)
    )
    return bool(first & second)
