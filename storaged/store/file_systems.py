"""What differs between file systems, by the type that `statfs` reports."""

from __future__ import annotations

import fcntl
import struct
from contextlib import suppress

BTRFS = 0x9123683E
COPY_ON_WRITE = frozenset({BTRFS, 0x2FC12FC1, 0xCA451A4E})
"""btrfs, ZFS and bcachefs."""
_GET_FLAGS, _SET_FLAGS, _NO_COW = 0x80086601, 0x40086602, 0x00800000
"""FS_IOC_GETFLAGS, FS_IOC_SETFLAGS and FS_NOCOW_FL. Source: linux/fs.h."""
_GET_EXTENTS, _SHARED = 0xC020660B, 0x2000
_FIEMAP, _EXTENT = struct.Struct("QQIII4x"), struct.Struct("40xI12x")
"""FS_IOC_FIEMAP, FIEMAP_EXTENT_SHARED, the request, an extent's flags. Source: linux/fiemap.h."""
_EXTENTS = 1100
"""More than an object's file has blocks."""
RELIABLE_SYNCFS = frozenset({0xEF53, 0x58465342, BTRFS})
"""ext4, XFS and btrfs. Source: linux/magic.h. Not ZFS, whose syncfs may succeed on a suspended
pool (openzfs/zfs issue 17416)."""


def is_overwritten_in_place(fd: int) -> bool:
    """Return whether an object's file has `chattr +C`, and shares no extent with a snapshot."""
    extents = bytearray(_FIEMAP.pack(0, 1 << 62, 0, 0, _EXTENTS)) + bytes(_EXTENTS * _EXTENT.size)
    try:
        if not _flags(fd) & _NO_COW:
            return False
        fcntl.ioctl(fd, _GET_EXTENTS, extents)
    except OSError:
        return False
    end = _FIEMAP.size + _FIEMAP.unpack_from(extents)[3] * _EXTENT.size
    return not any(flags & _SHARED for (flags,) in _EXTENT.iter_unpack(extents[_FIEMAP.size : end]))


def _flags(fd: int) -> int:
    return int(struct.unpack_from("I", fcntl.ioctl(fd, _GET_FLAGS, bytes(8)))[0])


def overwrite_in_place(fd: int) -> None:
    """Do `chattr +C`, which btrfs ignores unless the file is empty.

    Otherwise an extent keeps all its room until its last block is overwritten. The file loses the
    checksums of btrfs, but has its own (I11).
    """
    with suppress(OSError):
        fcntl.ioctl(fd, _SET_FLAGS, struct.pack("I4x", _flags(fd) | _NO_COW))
