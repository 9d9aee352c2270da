"""How much memory a node may use for its cache of the index.

The shares are small, because a host has several nodes and its memory is meant for VMs. The kernel's
page cache keeps further pages, in memory that it gives back when a VM needs it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from sheepfs.runtime.host_settings import index_cache_bytes

INDEX_CACHE = "SHEEPFS_INDEX_CACHE_MIB"
_HOST_SHARE = 1 / 128
_OWN_GROUP_SHARE = 1 / 8
_PARENT_GROUP_SHARE = 1 / 32
"""A slice's limit is also for the host's other nodes, and for its mount."""
_MOST_BYTES = 512 << 20
"""Python rebuilds the cache's hash table now and then, and all requests wait meanwhile (I16)."""


def most_cache_bytes(root: Path = Path("/")) -> int:
    """Return the setting, or else this node's share of the memory.

    Args:
        root: the directory with `proc` and `sys`.

    Raises:
        UsageError: the setting is not valid.
    """
    if setting := os.environ.get(INDEX_CACHE):
        return index_cache_bytes(setting)
    return int(min(_MOST_BYTES, *(limit * share for limit, share in _limits(root))))


def usable_bytes(root: Path = Path("/")) -> int:
    """Return the most memory that this process could use, with its part of the page cache."""
    return min(limit for limit, _ in _limits(root))


def _limits(root: Path) -> list[tuple[int, float]]:
    """Return the host's memory and each limit on it, in bytes, with the index cache's share."""
    limits = [(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), _HOST_SHARE)]
    for file, share in _limit_files(root):
        with suppress(OSError, ValueError):  # Without a limit, the file is absent or says "max".
            limits.append((int(file.read_text()), share))
    return limits


def _limit_files(root: Path) -> Iterator[tuple[Path, float]]:
    """Yield each file that may limit this process's memory, and the cache's share of that limit.

    Source: cgroups(7).
    """
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if not controllers:
            top, names = root / "sys/fs/cgroup", ["memory.max", "memory.high"]
        elif controllers == "memory":
            top, names = root / "sys/fs/cgroup/memory", ["memory.limit_in_bytes"]
        else:
            continue
        own = Path(path.lstrip("/"))
        for group in own, *own.parents:
            for name in names:
                yield top / group / name, _OWN_GROUP_SHARE if group == own else _PARENT_GROUP_SHARE
