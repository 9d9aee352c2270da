"""A write with RWF_DSYNC, which `os.pwritev` refuses in a Python built for an old C library."""

import ctypes
import os

RWF_DSYNC = 2
_libc = ctypes.CDLL(None, use_errno=True)


def pwrite_dsync(fd, data, offset):
    """Like `os.pwrite`, but this one write is durable when it returns."""
    buffer = ctypes.create_string_buffer(data, len(data))
    iovec = (ctypes.c_size_t * 2)(ctypes.addressof(buffer), len(data))
    if (written := _libc.pwritev2(fd, iovec, 1, ctypes.c_int64(offset), RWF_DSYNC)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return written
