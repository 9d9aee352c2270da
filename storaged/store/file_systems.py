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
RELIABLE_SYNCFS = frozenset({0xEF53, 0x58465342, BTRFS})
"""ext4, XFS and btrfs. Source: linux/magic.h. Not ZFS, whose syncfs may succeed on a suspended
pool (openzfs/zfs issue 17416)."""


def _flags(fd: int) -> int:
    return int(struct.unpack_from("I", fcntl.ioctl(fd, _GET_FLAGS, bytes(8)))[0])


def overwrite_in_place(fd: int) -> None:
    """Do `chattr +C`, which btrfs ignores unless the file is empty.

    Otherwise an extent keeps all its room until its last block is overwritten. The file loses the
    checksums of btrfs, but has its own (I11).
    """
    with suppress(OSError):
        fcntl.ioctl(fd, _SET_FLAGS, struct.pack("I4x", _flags(fd) | _NO_COW))
