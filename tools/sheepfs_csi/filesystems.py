"""Make, mount and grow file systems.

Growing is one ioctl. resize2fs and xfs_growfs first look at every mount of the host, and so hang
while any of those does. Source: ext4's on-disk layout and linux/ext4.h; ioctl_xfs_fsgeometry(2).
"""

from __future__ import annotations

import fcntl
import os
import shutil
import struct
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

_EXT4_RESIZE_FS = 0x40086610
_EXT4_SUPERBLOCK = struct.Struct("<1024x4xI16xI308xI")
"""From the start of the device: the low half of the block count, log2 of KiB a block, the rest."""
_XFS_GEOMETRY_V1, _XFS_GROW_DATA = 0x80705864, 0x4010586E
_XFS_GEOMETRY = struct.Struct("=I24xIQ72x")
"""Bytes a block, the percentage that inodes may take, and the block count."""


def _grow_ext4(root: int, device: int, size: int) -> None:
    low, shift, high = _EXT4_SUPERBLOCK.unpack(os.pread(device, _EXT4_SUPERBLOCK.size, 0))
    if (blocks := size // (1024 << shift)) > high << 32 | low:
        fcntl.ioctl(root, _EXT4_RESIZE_FS, struct.pack("=Q", blocks))


def _grow_xfs(root: int, device: int, size: int) -> None:
    geometry = fcntl.ioctl(root, _XFS_GEOMETRY_V1, bytes(_XFS_GEOMETRY.size))
    block_bytes, inode_percent, present = _XFS_GEOMETRY.unpack(geometry)
    if (blocks := size // block_bytes) > present:
        fcntl.ioctl(root, _XFS_GROW_DATA, struct.pack("=QI4x", blocks, inode_percent))


@dataclass(frozen=True, slots=True)
class Filesystem:
    """A type of file system.

    Attributes:
        mkfs: overwrites an interrupted attempt, and discards nothing: a new disk is all holes.
        grow: takes descriptors of its root and of its device, and the new size in bytes.
    """

    least_bytes: int
    mkfs: tuple[str, ...]
    grow: Callable[[int, int, int], None]
    options: tuple[str, ...] = ()


# Blocks and sectors of 4 KiB: a smaller write makes the storage daemons read the rest of a block.
FILESYSTEMS = {
    "ext4": Filesystem(16 << 20, ("mkfs.ext4", "-qF", "-b4096", "-m0", "-Enodiscard"), _grow_ext4),
    # A clone has the UUID of its source, and XFS refuses to mount both on one host.
    "xfs": Filesystem(300 << 20, ("mkfs.xfs", "-qfK", "-ssize=4096"), _grow_xfs, ("nouuid",)),
}
DEFAULT_FILESYSTEM = "ext4"


def _run(claim: int, *line: str | Path) -> None:
    """Run a tool that inherits `LoopDevice.claimed`. Raises OSError with what it printed."""
    done = subprocess.run(
        line, stdin=subprocess.DEVNULL, capture_output=True, pass_fds=[claim], check=False
    )
    if done.returncode:
        words = " ".join((done.stderr or done.stdout).decode(errors="replace").split())
        raise OSError(f"{line[0]} failed with status {done.returncode}: {words}")


def require_mkfs(kind: str) -> None:
    """Raise OSError now rather than with a volume that is marked as being formatted."""
    if not shutil.which(program := FILESYSTEMS[kind].mkfs[0]):
        raise OSError(f"{program} is not installed on this host")


def make(kind: str, device: Path, claim: int) -> None:
    """Format a device, durably."""
    _run(claim, *FILESYSTEMS[kind].mkfs, device)
    os.fsync(claim)


def mount(kind: str, device: Path, claim: int, path: Path, flags: Sequence[str]) -> None:
    """Mount a device at a path, which is created."""
    path.mkdir(exist_ok=True)
    options = ",".join(("defaults", *FILESYSTEMS[kind].options, *flags))
    _run(claim, "mount", "--no-mtab", "-t", kind, "-o", options, device, path)


def grow(kind: str, claim: int, path: Path) -> None:
    """Let the file system that is mounted at a path fill its device."""
    root = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        FILESYSTEMS[kind].grow(root, claim, os.lseek(claim, 0, os.SEEK_END))
    finally:
        os.close(root)
