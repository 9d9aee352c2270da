"""Bad sectors on the disk of a node in a test: unreadable until they are written anew."""

from __future__ import annotations

import errno
import os
from typing import NoReturn

from fakes.drive import Drive
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer
from storaged.store.store import Store


class BadSectors:
    """Blocks of one object that a store on a real file system cannot read.

    `left`: their numbers. Wait for `Drive.is_in_place` first.
    """

    def __init__(self, store: Store, oid: int, *blocks: int) -> None:
        self.left = set(blocks)
        disk = store._directory.disk
        drive = Drive(disk.root)
        self._spots = {n: drive.spots(oid, n)[0] for n in blocks}
        self._pread, self._pwrite = disk.pread, disk.pwrite
        for name in ("pread", "pread_nowait", "pwrite"):
            setattr(disk, name, getattr(self, name))

    def _touched(self, fd: int, length: int, offset: int) -> set[int]:
        path = os.readlink(f"/proc/self/fd/{fd}")
        return self.left & {
            n
            for n, (name, at) in self._spots.items()
            if path.endswith(name) and offset - BLOCK_SIZE < at < offset + length
        }

    def pread(self, fd: int, length: int, offset: int) -> bytes:
        """Return what comes before a bad sector, as Linux does."""
        if bad := self._touched(fd, length, offset):
            length = min(self._spots[n][1] for n in bad) - offset
            if length <= 0:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
        return self._pread(fd, length, offset)

    def pread_nowait(self, fd: int, buffer: bytearray, offset: int) -> NoReturn:
        raise BlockingIOError(errno.EAGAIN, "cold")

    def pwrite(self, fd: int, data: Buffer, offset: int) -> int:
        self.left -= self._touched(fd, len(data), offset)
        return self._pwrite(fd, data, offset)
