"""Make, check, mount and grow file systems.

Growing is one ioctl. resize2fs and xfs_growfs first look at every mount of the host, and so hang
while any of those does. Source: ext4's on-disk layout and linux/ext4.h; ioctl_xfs_fsgeometry(2).
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import shutil
import struct
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from sheepfs_csi import mount_table

log = logging.getLogger(__name__)

_EXT4_RESIZE_FS = 0x40086610
_EXT4_SUPERBLOCK = struct.Struct("<1024x4xI16xI308xI")
"""From the start of the device: the low half of the block count, log2 of KiB a block, the rest."""
_EXT4_STATE = struct.Struct("<1024x56xHH36xI")
"""From the start of the device: magic number, state, and incompatible features."""
_EXT4_MAGIC, _EXT4_CLEAN, _EXT4_NEEDS_RECOVERY = 0xEF53, 1, 4
_FSCK_CORRECTED, _FSCK_UNCORRECTED = (1, 2, 3), 4
_ABSENT_ATTRIBUTE = "trusted.sheepfs.absent"
_XFS_GEOMETRY_V1, _XFS_GROW_DATA = 0x80705864, 0x4010586E
_XFS_GEOMETRY = struct.Struct("=I24xIQ72x")
"""Bytes a block, the percentage that inodes may take, and the block count."""


def _grow_ext4(root: int, device: int, size: int) -> None:
    low, shift, high = _EXT4_SUPERBLOCK.unpack(os.pread(device, _EXT4_SUPERBLOCK.size, 0))
    if (blocks := size // (1024 << shift)) > high << 32 | low:
        try:
            fcntl.ioctl(root, _EXT4_RESIZE_FS, struct.pack("=Q", blocks))
        except PermissionError as error:
            needs = "ext4 grows only if it has no errors, and the driver has CAP_SYS_RESOURCE"
            raise PermissionError(error.errno, f"{error.strerror}: {needs}") from None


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
    "ext4": Filesystem(
        16 << 20,
        ("mkfs.ext4", "-qF", "-b4096", "-m0", "-Enodiscard"),
        _grow_ext4,
        # By default it goes on with damaged metadata, and `has_failed` would not notice.
        ("errors=remount-ro",),
    ),
    # A clone has the UUID of its source, and XFS refuses to mount both on one host.
    "xfs": Filesystem(300 << 20, ("mkfs.xfs", "-qfK", "-ssize=4096"), _grow_xfs, ("nouuid",)),
}
DEFAULT_FILESYSTEM = "ext4"


def _status_of(claim: int, *line: str | Path) -> tuple[int, str]:
    """Run a tool that inherits `LoopDevice.claimed`; return its status and its last words."""
    done = subprocess.run(
        line, stdin=subprocess.DEVNULL, capture_output=True, pass_fds=[claim], check=False
    )
    words = " ".join((done.stdout + done.stderr).decode(errors="replace").split())
    # gRPC's clients refuse a status of more than 8 KiB.
    return done.returncode, words[-1000:]


def _run(claim: int, *line: str | Path) -> None:
    """Run a tool. Raises OSError with what it printed."""
    status, words = _status_of(claim, *line)
    if status:
        raise OSError(f"{line[0]} failed with status {status}: {words}")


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


def check(kind: str, device: Path, claim: int, path: Path) -> None:
    """Repair what is safe to repair, before a mount at `path`. Raises OSError: damage is left.

    As with `fsck -a`, ext4 is read whole only if it has recorded an error, and XFS is left to the
    kernel. So is a device without a superblock: e2fsck would write one from a stale backup.
    """
    magic, _, features = _ext4_state(claim)
    if kind != "ext4" or magic != _EXT4_MAGIC:
        return
    if features & _EXT4_NEEDS_RECOVERY:
        # The kernel keeps a journal that it cannot replay, as in a full cluster; e2fsck empties it.
        # Read-only, so that a mount that a killed driver leaves here counts as failed.
        mount(kind, device, claim, path, ["ro"])
        mount_table.remove(path)
    status, words = _status_of(claim, "e2fsck", "-p", device)
    if status in _FSCK_CORRECTED:
        log.warning("e2fsck has repaired %s: %s", device, words)
    elif status == _FSCK_UNCORRECTED or (status and _ext4_state(claim)[1] != _EXT4_CLEAN):
        raise OSError(f"the file system needs repair: e2fsck ended with status {status}: {words}")
    elif status:
        # It may be older than the mkfs of another host.
        log.warning("e2fsck cannot check %s, which is marked clean: %s", device, words)


def _ext4_state(device: int) -> tuple[int, ...]:
    size = _EXT4_STATE.size
    return _EXT4_STATE.unpack(os.pread(device, size, 0).ljust(size, b"\0"))


def has_failed(path: Path, *, writable: bool) -> bool:
    """Return whether a mounted file system has shut down, or takes no writes although it should.

    The table of mounts does not show an aborted journal. Removing an attribute that is not there
    passes the checks of a write, but changes nothing and needs no free block.
    """
    try:
        (os.removexattr if writable else os.getxattr)(path, _ABSENT_ATTRIBUTE)
    except OSError as error:
        return error.errno in (errno.EIO, errno.EROFS, errno.EUCLEAN, errno.EBADMSG)
    return False


def grow(kind: str, claim: int, path: Path) -> None:
    """Let the file system that is mounted at a path fill its device."""
    root = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        FILESYSTEMS[kind].grow(root, claim, os.lseek(claim, 0, os.SEEK_END))
    finally:
        os.close(root)
