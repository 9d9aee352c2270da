"""Linux AIO on one aligned buffer, since the project's io_uring kernel only reads single blocks.

Source: io_submit(2), linux/aio_abi.h.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import struct
from collections.abc import Sequence

from sheepfs.core.geometry import BLOCKS_PER_OBJECT, OBJECT_SIZE
from storaged.store.direct_writer import SYSCALLS as SYSCALLS

READ, WRITE = 0, 1
_SETUP, _DESTROY, _SUBMIT, _GETEVENTS = range(4)
_DEPTH = BLOCKS_PER_OBJECT
_IOCB = struct.Struct("<Q8xH2xIQQq8xII")
_EVENT = struct.Struct("<Q8xq8x")
_MACHINE = os.uname().machine
libc = ctypes.CDLL(None, use_errno=True)
libc.syscall.argtypes = [ctypes.c_long] * 6


def checked(result: int) -> int:
    """Return the result of a call to `libc`, or raise its errno."""
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _call(which: int, *arguments: int) -> int:
    return checked(libc.syscall(SYSCALLS[_MACHINE][which], *(*arguments, 0, 0, 0, 0)[:5]))


class Aio:
    """One batch of requests at a time, whose data lie back to back in `buffer`."""

    def __init__(self, eventfd: int = 0) -> None:
        self.buffer = memoryview(mmap.mmap(-1, OBJECT_SIZE))
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(self.buffer))
        self._notify = bool(eventfd), eventfd
        self._iocbs = ctypes.create_string_buffer(_IOCB.size * _DEPTH)
        self._events = ctypes.create_string_buffer(_EVENT.size * _DEPTH)
        iocbs = (ctypes.addressof(self._iocbs) + n * _IOCB.size for n in range(_DEPTH))
        self._pointers = (ctypes.c_void_p * _DEPTH)(*iocbs)
        context = ctypes.c_long()
        _call(_SETUP, _DEPTH, ctypes.addressof(context))
        self._context = context.value
        self._pending = 0

    def submit(self, operation: int, requests: Sequence[tuple[int, int, int]]) -> None:
        """Start requests, each given as descriptor, offset and length."""
        address = self._address
        for number, (fd, offset, length) in enumerate(requests):
            fields = length, operation, fd, address, length, offset, *self._notify
            _IOCB.pack_into(self._iocbs, number * _IOCB.size, *fields)
            address += length
        while left := len(requests) - self._pending:
            pointers = ctypes.addressof(self._pointers) + 8 * self._pending
            self._pending += _call(_SUBMIT, self._context, left, pointers)

    def wait(self) -> None:
        """Block until the batch is complete."""
        while left := self._pending:
            count = _call(_GETEVENTS, self._context, left, left, ctypes.addressof(self._events))
            self._pending -= count
            for number in range(count):
                length, result = _EVENT.unpack_from(self._events, number * _EVENT.size)
                if result != length:
                    raise OSError(os.strerror(-result) if result < 0 else "short transfer")

    def close(self) -> None:
        """Release the kernel's context."""
        _call(_DESTROY, self._context)
