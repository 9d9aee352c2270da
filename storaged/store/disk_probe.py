"""The disk's part of a probe: what a commit and a cold read do, on a scratch file."""

from __future__ import annotations

from contextlib import suppress

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import Disk, DiskHealth, fits

SCRATCH = "tmp/probe"
_BLOCK = b"\x5a" * BLOCK_SIZE
"""Not zeros, which some file systems do not write."""


def probe_disk(disk: Disk, health: DiskHealth) -> None:
    """Write a block, sync it and read it back from the disk. Blocks.

    A lack of space or descriptors is no failure: these have their own handling.

    Raises DiskError: the sync failed otherwise, and the disk is out of use (I5).
    """

    def sync(fd: int) -> None:
        fits(disk.fdatasync, fd)  # Nothing is lost if this block finds no room.

    with suppress(OSError):
        fd = disk.open(SCRATCH, create=True)
        try:
            disk.pwrite(fd, _BLOCK, 0)
            health.sync(sync, fd)
            disk.drop_cache(fd)
            disk.pread(fd, BLOCK_SIZE, 0)
        finally:
            disk.close(fd)
