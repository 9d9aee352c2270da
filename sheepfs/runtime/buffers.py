"""Buffers for the data of large requests, which threads, the store and the drive share uncopied.

They are aligned for direct I/O and lie in huge pages, because a drive's request pins each page.
They are reused, because the kernel has to clear fresh memory.

Always holds:
- A buffer is reused only when no view of it is left, so whoever has a view may keep it.
- The pool is bounded. When all buffers are in use, callers take a slower way that needs none.
- Neither size stands in for the other, so whole objects cannot use up the buffers of guests.
- Any thread may call these functions.
Source: docs/internals/large-requests.md.
"""

from __future__ import annotations

import ctypes
import mmap
from contextlib import suppress
from functools import cache
from typing import ClassVar

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import MAX_PAYLOAD, Buffer

LARGE_BYTES = 384 << 10
"""Data of this size is worth a thread. Batches of small reads or writes stay below it."""
MOST_BYTES = (1 << 20) + BLOCK_SIZE
"""The size of a request's buffer: the kernel's largest request, and room for headers."""
COUNT = 32
OBJECT_BYTES = MAX_PAYLOAD + BLOCK_SIZE
"""The size of an object's buffer, which any frame fits."""
OBJECT_COUNT = 12
"""By default a node recovers four objects at once. Each takes two buffers while it is decrypted,
and the object before it may still wait for the drive in a third."""
_HUGE_PAGE = 2 << 20


class _Loan(ctypes.Array[ctypes.c_char]):
    """One use of a request's buffer. Every view refers to it."""

    _type_ = ctypes.c_char
    _length_ = MOST_BYTES
    count: ClassVar[int] = COUNT
    free: ClassVar[list[int]] = list(reversed(range(count)))
    """Numbers of buffers. The last is used first, so that a light load touches little memory."""
    number: int
    checksums = b""

    def __del__(self) -> None:
        self.free.append(self.number)


class _ObjectLoan(_Loan):
    """One use of an object's buffer."""

    _length_ = OBJECT_BYTES
    count = OBJECT_COUNT
    free: ClassVar[list[int]] = list(reversed(range(count)))


def _map(size_bytes: int) -> memoryview:
    """Return new memory that begins with a huge page. Raises OSError."""
    memory = mmap.mmap(-1, _HUGE_PAGE + size_bytes, mmap.MAP_PRIVATE)
    with suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    # Debian 12's kernel does not align a mapping to huge pages.
    padding = -ctypes.addressof(ctypes.c_char.from_buffer(memory)) % _HUGE_PAGE
    return memoryview(memory)[padding : padding + size_bytes]


@cache
def _memory(kind: type[_Loan]) -> memoryview:
    return _map(kind.count * kind._length_)


def take(size_bytes: int) -> memoryview | None:
    """Return memory that ends at a block's boundary, or None if there is none of that size.

    It holds data of earlier requests, so the caller must fill all of it.
    """
    if size_bytes > OBJECT_BYTES:
        return None
    kind = _Loan if size_bytes <= MOST_BYTES else _ObjectLoan
    try:
        memory, number = _memory(kind), kind.free.pop()
    except (IndexError, OSError):
        return None
    loan = kind.from_buffer(memory, number * kind._length_)
    loan.number = number
    return memoryview(loan).cast("B")[len(loan) - size_bytes :]


def take_or_allocate(size_bytes: int) -> memoryview:
    """Like `take`, but fall back on memory outside the pool, which the caller must bound."""
    if (data := take(size_bytes)) is not None:
        return data
    padding = -size_bytes % BLOCK_SIZE
    try:
        return _map(padding + size_bytes)[padding:]
    except OSError as error:  # It must not pass for an error of the drive.
        raise MemoryError(str(error)) from error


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
    return loan if start + len(data) == ctypes.addressof(loan) + len(loan) else None
