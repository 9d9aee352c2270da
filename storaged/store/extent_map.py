"""Which blocks of a file the file system has allocated, and where they lie on the drive.

Source: linux, Documentation/filesystems/fiemap.rst.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from typing import TypeAlias

from sheepfs.core.geometry import BLOCK_SIZE

Extent: TypeAlias = tuple[int, int, int]
"""The blocks [start, end) of a file, and the first one's block on the drive, or 0 if unknown."""
_FIEMAP = 0xC020660B
_REQUEST = struct.Struct("=QQIII4x")
"""Offset, length, flags, the number of extents returned, and the number that fit."""
_EXTENT = struct.Struct("=QQQ32x")
"""Offset in the file, offset on the drive, and length."""
_BATCH = 512


def read(fd: int, start: int, end: int) -> list[Extent]:
    """Return the allocated extents among the blocks [start, end), in order. Raises OSError.

    Without FIEMAP, as on tmpfs and ZFS, blocks that were allocated but never written are left out.
    """
    try:
        found = _mapped(fd, start * BLOCK_SIZE, end * BLOCK_SIZE)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL, errno.ENOSYS):
            raise
        found = list(_written(fd, start * BLOCK_SIZE, end * BLOCK_SIZE))
    extents = []
    for low, high, place in found:
        first, last = max(start, -(-low // BLOCK_SIZE)), min(end, high // BLOCK_SIZE)
        if first < last:
            extents.append((first, last, place and first + (place - low) // BLOCK_SIZE))
    return extents


def _mapped(fd: int, offset: int, end: int) -> list[tuple[int, int, int]]:
    """Return extents in bytes. Neighbours that differ only in having been written are joined."""
    found: list[tuple[int, int, int]] = []
    buffer, count = bytearray(_REQUEST.size + _BATCH * _EXTENT.size), _BATCH
    while count == _BATCH and offset < end:
        _REQUEST.pack_into(buffer, 0, offset, end - offset, 0, 0, _BATCH)
        fcntl.ioctl(fd, _FIEMAP, buffer)
        count = _REQUEST.unpack_from(buffer)[3]
        answer = buffer[_REQUEST.size : _REQUEST.size + count * _EXTENT.size]
        for low, place, length in _EXTENT.iter_unpack(answer):
            if found and low == offset and place - low == found[-1][2] - found[-1][0]:
                found[-1] = found[-1][0], low + length, found[-1][2]
            else:
                found.append((low, low + length, place))
            offset = low + length
    return found


def _written(fd: int, offset: int, end: int) -> Iterator[tuple[int, int, int]]:
    while offset < end:
        try:
            low = os.lseek(fd, offset, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        offset = os.lseek(fd, low, os.SEEK_HOLE)
        yield low, offset, 0
