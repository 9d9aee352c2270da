"""Taking a burst of requests from /dev/fuse, and writing its replies.

Source: linux/fuse.h (fuse_in_header, fuse_read_in, fuse_write_in, fuse_out_header).
"""

from __future__ import annotations

import os
import struct
from collections import defaultdict
from collections.abc import Container
from typing import NamedTuple

from sheepfs.core.wire import Buffer

_READ, _WRITE = 15, 16
_REQUEST = struct.Struct("=4xIQ24xQQI12xI4x")
_REPLY = struct.Struct("=I4xQ")


class Burst(NamedTuple):
    """Requests by file handle, and which writes may join them."""

    reads: defaultdict[int, dict[int, tuple[int, int]]]
    """Number -> offset and size."""
    writes: defaultdict[int, list[tuple[int, int, int, bytes]]]
    """Number, offset, size and data."""
    largest: int
    last_end: int
    other_flags: int
    other_files: Container[int] = ()
    """Their writes may have to wait, and then need the sender's id, which a burst does not keep."""


def gather(fd: int, buffer: memoryview, burst: Burst, most: int) -> tuple[int, int | None]:
    """Add up to `most` requests. Return how many, and the size of another one that is in `buffer`.

    Raises OSError only if it has added none.
    """
    for count in range(most):
        try:
            length = os.readv(fd, (buffer,))
        except OSError as error:
            if count or isinstance(error, BlockingIOError):
                return count, None
            raise
        if not add(buffer, length, burst):
            return count, length
    return most, None


def add(buffer: memoryview, length: int, burst: Burst) -> bool:
    """Add the request with which `buffer` begins, if it is a read or a small, plain write."""
    if not _REQUEST.size <= length <= len(buffer):
        return False
    op, unique, fh, offset, size, flags = _REQUEST.unpack_from(buffer)
    if op == _READ:
        burst.reads[fh][unique] = offset, size
        return True
    is_plain = op == _WRITE and length == _REQUEST.size + size and not flags & burst.other_flags
    if not is_plain or size > burst.largest or offset + size > burst.last_end:
        return False
    if fh in burst.other_files:
        return False
    burst.writes[fh].append((unique, offset, size, buffer[_REQUEST.size : length].tobytes()))
    return True


def encode_replies(payloads: dict[int, Buffer]) -> list[bytes]:
    """Return a reply for each request's number."""
    return [_REPLY.pack(_REPLY.size + len(data), key) + data for key, data in payloads.items()]


def write_each(fd: int, replies: tuple[bytes, ...]) -> dict[int, int]:
    """Write them one by one; return index -> errno of those that were refused."""
    refused = {}
    for index, reply in enumerate(replies):
        try:
            os.write(fd, reply)
        except OSError as error:
            refused[index] = error.errno or 0
    return refused
