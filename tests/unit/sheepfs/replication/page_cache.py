"""Evict files from the page cache, and count what is read from the drive."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.kernels.local_blocks import is_cached
from sheepfs.replication.cached_file import CachedFile


def bytes_from_disk() -> int:
    """Return how much this thread has asked of disks, readahead included."""
    counters = Path("/proc/thread-self/io")
    if not counters.exists():
        pytest.skip("not applicable: the kernel does not count I/O")
    return int(counters.read_text().split("read_bytes:")[1].split()[0])


def evict(path: Path) -> None:
    """Drop a file from the page cache."""
    with path.open("rb", 0) as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    with closing(CachedFile(str(path))) as probe:
        if is_cached(probe.address, BLOCK_SIZE):
            pytest.skip("not applicable: this file system keeps its files in memory")
