"""Reading blocks that are in the page cache, with their checksums. The twin of cached_blocks.c."""

from __future__ import annotations

import ctypes
import mmap
import os
from array import array

from sheepfs.core.checksums import block_digests
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.core.wire import Buffer

_PAGE = mmap.PAGESIZE
# PyDLL keeps the interpreter's lock: the call never waits, and is made for every read.
_mincore = ctypes.PyDLL(None).mincore
_mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p)


def is_cached(address: int, size: int) -> bool | None:
    """Return whether all of a mapped range is in memory; None if mincore(2) fails."""
    skip = address % _PAGE
    found = (ctypes.c_char * -(-(skip + size) // _PAGE))()
    return None if _mincore(address - skip, skip + size, found) else 0 not in found.raw


def read_cached(fd: int, address: int, offset: int, size: int) -> bytearray | None:
    """Return bytes of a file that is mapped at `address`; None unless all are in memory.

    Raises OSError.
    """
    if not is_cached(address + offset, size):
        return None
    data = bytearray(size)
    try:
        return data if os.preadv(fd, (data,), offset, os.RWF_NOWAIT) == size else None
    except BlockingIOError:
        return None


def read_checked(
    fd: int, address: int, sums: array[int], first: int, count: int, /
) -> Buffer | None:
    """Like `read_cached`, for `count` blocks; empty if one's xxh3_64 is not that in `sums`."""
    if first < 0 or not 0 < count <= BLOCKS_PER_OBJECT or first + count > len(sums):
        raise ValueError("the blocks are not in the table")
    data = read_cached(fd, address, first * BLOCK_SIZE, count * BLOCK_SIZE)
    if data is None or block_digests(memoryview(data)) == sums[first : first + count].tolist():
        return data
    return b""
