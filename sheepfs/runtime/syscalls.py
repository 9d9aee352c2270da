"""System calls that a Python lacks if it was built for an old C library, as portable ones are.

The C library that runs has them all the same. Where Python has a call, the name here is Python's
own function, so the data path pays nothing.
Source: linux/memfd.h, linux/fcntl.h and linux/fs.h.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Callable, Sequence
from ctypes import byref, c_int64, c_size_t

MFD_CLOEXEC, MFD_ALLOW_SEALING = 1, 2
F_ADD_SEALS, F_GET_SEALS, F_SEAL_SHRINK = 1033, 1034, 2
RWF_NOWAIT = 8
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2
_libc = ctypes.CDLL(None, use_errno=True)


def _call(name: str, returns: type, *arguments: object) -> int:
    function = getattr(_libc, name, None)
    if function is None:
        raise OSError(errno.ENOSYS, f"the C library has no {name}")
    function.restype = returns
    while (result := int(function(*arguments))) < 0:
        if (code := ctypes.get_errno()) != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return result


def exchange(one: os.PathLike[str], other: os.PathLike[str]) -> None:
    """Swap two names of one file system atomically. No Python has this call. Raises OSError."""
    names = _AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other)
    _call("renameat2", ctypes.c_int, *names, _RENAME_EXCHANGE)


def _memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    return _call("memfd_create", ctypes.c_int, os.fsencode(name), flags)


def _copy_file_range(source: int, target: int, count: int, start: int, to: int) -> int:
    places = source, byref(c_int64(start)), target, byref(c_int64(to))
    return _call("copy_file_range", ctypes.c_ssize_t, *places, c_size_t(count), 0)


def _preadv(fd: int, buffers: Sequence[bytearray], offset: int, flags: int) -> int:
    views = [(ctypes.c_char * len(buffer)).from_buffer(buffer) for buffer in buffers]
    words = [word for view in views for word in (ctypes.addressof(view), len(view))]
    iovecs = (c_size_t * len(words))(*words)
    return _call("preadv2", ctypes.c_ssize_t, fd, iovecs, len(views), c_int64(offset), flags)


memfd_create: Callable[..., int] = getattr(os, "memfd_create", _memfd_create)
copy_file_range: Callable[..., int] = getattr(os, "copy_file_range", _copy_file_range)
# Flags need preadv2(2), which is a little older than memfd_create(2) in the C library.
preadv: Callable[..., int] = os.preadv if hasattr(os, "memfd_create") else _preadv
