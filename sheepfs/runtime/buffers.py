"""Buffers for the data of large requests, which threads, the store and the drive share uncopied.

They are aligned for direct I/O and lie in huge pages, because a drive's request pins each page.

Always holds:
- A buffer is reused only when no view of it is left, so whoever has a view may keep it.
- The memory is bounded. When all buffers are in use, callers take a slower way that needs none.
- Any thread may call these functions.
"""

from __future__ import annotations

import ctypes
import mmap
from contextlib import suppress
from functools import cache

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer

LARGE_BYTES = 384 << 10
"""Data of this size is worth a thread. Batches of small reads or writes stay below it."""
MOST_BYTES = (1 << 20) + BLOCK_SIZE
"""The size of a buffer: the kernel's largest request, and room for headers."""
COUNT = 32
_HUGE_PAGE = 2 << 20

_free = list(reversed(range(COUNT)))
"""Numbers of buffers. The last one is used first, so that a light load touches little memory."""


class _Loan(ctypes.Array[ctypes.c_char]):
    """One use of a buffer. Every view refers to it."""

    _type_ = ctypes.c_char
    _length_ = MOST_BYTES
    number: int
    checksums = b""
    _give_back = _free.append

    def __del__(self) -> None:
        self._give_back(self.number)


@cache
def _memory() -> memoryview:
    memory = mmap.mmap(-1, _HUGE_PAGE + COUNT * MOST_BYTES, mmap.MAP_PRIVATE)
    with suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    # Debian 12's kernel does not align a mapping to huge pages.
    padding = -ctypes.addressof(ctypes.c_char.from_buffer(memory)) % _HUGE_PAGE
    return memoryview(memory)[padding:]


def take(size_bytes: int) -> memoryview | None:
    """Return memory that ends at a block's boundary, or None if there is none of that size.

    It holds data of earlier requests, so the caller must fill all of it.
    """
    if size_bytes > MOST_BYTES:
        return None
    try:
        memory, number = _memory(), _free.pop()
    except (IndexError, OSError):
        return None
    loan = _Loan.from_buffer(memory, number * MOST_BYTES)
    loan.number = number
    return memoryview(loan).cast("B")[MOST_BYTES - size_bytes :]


def zeros(size_bytes: int) -> memoryview:
    """Return zeros whose pages are mapped, as a reply to /dev/fuse needs. `bytes(n)` maps none."""
    if size_bytes > MOST_BYTES:
        return memoryview(bytearray(size_bytes))
    return _zeros()[:size_bytes]


@cache
def _zeros() -> memoryview:
    return memoryview(bytearray(MOST_BYTES)).toreadonly()


def keep(data: Buffer) -> memoryview:
    """Return a handler's payload in memory that stays valid; copy it only if necessary."""
    if isinstance(data, memoryview) and isinstance(data.obj, _Loan):
        return data
    return memoryview(bytes(data))


def note_checksums(data: memoryview, checksums: bytes) -> None:
    """Remember 8 bytes for each of the blocks that a buffer ends with. They must not change."""
    if loan := _loan_ending_with(data):
        loan.checksums = checksums


def checksums_of(data: Buffer) -> bytes | None:
    """Return the checksums that were noted for exactly these blocks, if any."""
    loan = _loan_ending_with(data)
    return loan.checksums if loan and len(loan.checksums) // 8 * BLOCK_SIZE == len(data) else None


def _loan_ending_with(data: Buffer) -> _Loan | None:
    if not isinstance(data, memoryview) or data.readonly or not data:
        return None
    if not isinstance(loan := data.obj, _Loan):
        return None
    start = ctypes.addressof(ctypes.c_char.from_buffer(data))
    return loan if start + len(data) == ctypes.addressof(loan) + MOST_BYTES else None
