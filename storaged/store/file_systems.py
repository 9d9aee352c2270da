"""What differs between file systems, by the type that `statfs` reports."""

from __future__ import annotations

import fcntl
import hashlib
import os
import struct
from contextlib import suppress
from pathlib import Path

from sheepfs.runtime import mountinfo

BTRFS = 0x9123683E
COPY_ON_WRITE = frozenset({BTRFS, 0x2FC12FC1, 0xCA451A4E})
"""btrfs, ZFS and bcachefs."""
_GET_FLAGS, _SET_FLAGS, _NO_COW = 0x80086601, 0x40086602, 0x00800000
"""FS_IOC_GETFLAGS, FS_IOC_SETFLAGS and FS_NOCOW_FL. Source: linux/fs.h."""
_GET_XATTR, _PROJECT = 0x801C581F, struct.Struct("12xI12x")
"""FS_IOC_FSGETXATTR, and the project id in struct fsxattr."""
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
RELIABLE_SYNCFS = frozenset({0xEF53, 0x58465342, BTRFS})
"""ext4, XFS and btrfs. Source: linux/magic.h. Not ZFS, whose syncfs may succeed on a suspended
pool (openzfs/zfs issue 17416)."""


def identify(fd: int, directory: Path, *, is_btrfs: bool) -> str:
    """Return a name that directories have in common if they share free space; empty: unknown.

    It lasts until the next boot. A UUID would not do: hosts made from one image have the same.
    """
    project = 0
    with suppress(OSError):  # With a project quota, a directory has a size of its own.
        (project,) = _PROJECT.unpack(fcntl.ioctl(fd, _GET_XATTR, bytes(_PROJECT.size)))
    try:
        # Each subvolume has a device number of its own, but their mounts do not.
        mount = mountinfo.holding(directory.resolve()) if is_btrfs else None
        device = mount.device if mount else os.fstat(fd).st_dev
        name = f"{_BOOT_ID.read_text()} {device} {project}"
    except OSError:
        return ""
    return hashlib.sha256(name.encode()).hexdigest()[:16]


def _flags(fd: int) -> int:
    return int(struct.unpack_from("I", fcntl.ioctl(fd, _GET_FLAGS, bytes(8)))[0])


def overwrite_in_place(fd: int) -> None:
    """Do `chattr +C`, which btrfs ignores unless the file is empty.

    Otherwise an extent keeps all its room until its last block is overwritten. The file loses the
    checksums of btrfs, but has its own (I11).
    """
    with suppress(OSError):
        fcntl.ioctl(fd, _SET_FLAGS, struct.pack("I4x", _flags(fd) | _NO_COW))
