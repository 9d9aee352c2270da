"""The sizes of a store, in blocks of 4 KiB unless they say otherwise."""

from __future__ import annotations

import os
from typing import NamedTuple

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.runtime.host_settings import preallocation_bytes
from storaged.store.memory import most_cache_bytes

PREALLOCATE = "SHEEPFS_PREALLOCATE_MIB"


class Sizes(NamedTuple):
    """The first three are fixed when a store is created; the others may differ at each start."""

    log: int = 1 << 16
    segment: int = 1 << 18
    most_segments: int = 1 << 16
    """Files of each kind that the manifests have room for."""
    pool: int = 1 << 16
    """Free blocks, and as many free pages, that are allocated ahead of use."""
    reserve: int = 1 << 18
    """What data leaves free in the file system."""
    large: int = 64
    """From this size on, a row's data bypasses the log (S2)."""
    append: int = 256
    """From this size on, an append starts without a flush."""
    unplaced: int = 1 << 14
    """Accepted data that may wait in memory (S8)."""
    cache: int = 1 << 13
    """Pages that the store may keep in memory, however little data it has."""
    delta: int = 24
    """Slots that a record holds itself; at most 48, or it might not fit in a page."""
    breaks: int = 16
    """Reads that moving blocks together has to save. Runs of twice as many blocks stay."""
    most_cache: int = 0
    """Up to so many pages, the cache grows with the data."""

    @classmethod
    def of_drive(cls, total_bytes: int) -> Sizes:
        """Return the sizes for a file system; the smallest log takes a whole object in a half.

        Raises UsageError: one of the environment's limits is not valid.
        """
        blocks, most = total_bytes // BLOCK_SIZE, cls()
        log = max(4096, min(blocks // 100, most.log))
        if limit := os.environ.get(PREALLOCATE):
            # A quarter each: the log, the pool of blocks, and both copies of the pool of pages.
            log = min(log, preallocation_bytes(limit) // BLOCK_SIZE // 4)
        reserve = min(blocks // 20, most.reserve)
        most_cache = max(most.cache, most_cache_bytes() // BLOCK_SIZE)
        return cls(log=log, pool=log, reserve=reserve, most_cache=most_cache)
