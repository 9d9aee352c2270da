"""Buffers for the data of one object, in huge pages that are reused.

Fresh memory has to be cleared, and ordinary pages also cost a fault for each 4 KiB.

Always holds: memory is reused only when no view of it is left.
"""

from __future__ import annotations

import ctypes
import mmap
import weakref
from collections import deque
from contextlib import suppress

from sheepfs.core.geometry import OBJECT_SIZE

_HUGE_PAGE = 2 << 20
_START = _HUGE_PAGE
"""The data begins at the second huge page. Of the first, only the headroom is ever touched."""
_Loan = ctypes.c_char * (_START + OBJECT_SIZE)
_unused: deque[mmap.mmap] = deque(maxlen=4)
"""By default, a node that recovers asks for four objects at once."""


def buffer(size_bytes: int, headroom_bytes: int = 0) -> memoryview:
    """Return memory that may hold other objects' data, so the caller must fill all of it.

    It begins with `headroom_bytes` more. What follows those is aligned for direct I/O.
    Any thread may call this.
    """
    assert size_bytes <= OBJECT_SIZE
    try:
        memory = _unused.pop()
    except IndexError:
        memory = _new_memory()
    loan = _Loan.from_buffer(memory, _padding(memory))  # Every view refers to it.
    weakref.finalize(loan, _unused.append, memory).atexit = False
    return memoryview(loan).cast("B")[_START - headroom_bytes : _START + size_bytes]


def _new_memory() -> mmap.mmap:
    try:
        memory = mmap.mmap(-1, _HUGE_PAGE + _START + OBJECT_SIZE, mmap.MAP_PRIVATE)
    except OSError as error:  # It must not pass for an error of the drive.
        raise MemoryError(str(error)) from error
    with suppress(OSError):
        memory.madvise(mmap.MADV_NOHUGEPAGE)  # Debian would spend a huge page on the headroom.
        memory.madvise(mmap.MADV_HUGEPAGE, _padding(memory) + _START, OBJECT_SIZE)
    return memory


def _padding(memory: mmap.mmap) -> int:
    """Return the bytes before the first huge page. Debian 12's kernel does not align a mapping."""
    return -ctypes.addressof(ctypes.c_char.from_buffer(memory)) % _HUGE_PAGE
