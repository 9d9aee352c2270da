"""Make, mount and grow file systems, with their own tools."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Filesystem:
    """A type of file system.

    Attributes:
        mkfs: overwrites an interrupted attempt, and discards nothing: a new disk is all holes.
        grow: takes the device, or with `grows_by_path` the mount point.
    """

    least_bytes: int
    mkfs: tuple[str, ...]
    grow: str
    grows_by_path: bool = False
    options: tuple[str, ...] = ()


# Blocks and sectors of 4 KiB: a smaller write makes the storage daemons read the rest of a block.
FILESYSTEMS = {
    "ext4": Filesystem(
        16 << 20, ("mkfs.ext4", "-qF", "-b4096", "-m0", "-Enodiscard"), "resize2fs"
    ),
    # A clone has the UUID of its source, and XFS refuses to mount both on one host.
    "xfs": Filesystem(
        300 << 20, ("mkfs.xfs", "-qfK", "-ssize=4096"), "xfs_growfs", True, ("nouuid",)
    ),
}  # fmt: skip
DEFAULT_FILESYSTEM = "ext4"


def _run(claim: int, *line: str | Path) -> None:
    """Run a tool that inherits `LoopDevice.claimed`. Raises OSError with what it printed."""
    done = subprocess.run(
        line, stdin=subprocess.DEVNULL, capture_output=True, pass_fds=[claim], check=False
    )
    if done.returncode:
        words = " ".join((done.stderr or done.stdout).decode(errors="replace").split())
        raise OSError(f"{line[0]} failed with status {done.returncode}: {words}")


def make(kind: str, device: Path, claim: int) -> None:
    """Format a device, durably."""
    _run(claim, *FILESYSTEMS[kind].mkfs, device)
    os.fsync(claim)


def mount(kind: str, device: Path, claim: int, path: Path, flags: Sequence[str]) -> None:
    """Mount a device at a path, which is created."""
    path.mkdir(exist_ok=True)
    options = ",".join(("defaults", *FILESYSTEMS[kind].options, *flags))
    _run(claim, "mount", "--no-mtab", "-t", kind, "-o", options, device, path)


def grow(kind: str, device: Path, claim: int, path: Path) -> None:
    """Let a mounted file system fill its device."""
    filesystem = FILESYSTEMS[kind]
    _run(claim, filesystem.grow, path if filesystem.grows_by_path else device)
