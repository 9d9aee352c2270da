"""Bad sectors on the disk of a node in a test: unreadable until they are written anew."""

from __future__ import annotations

import errno
import os
from typing import NoReturn

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer
from storaged.store.objects import ObjectStore


class BadSectors:
    """Blocks of one object's file that a store on a real file system cannot read.

    `left`: their numbers; those behind the data are of the header and the table.
    """

    def __init__(self, store: ObjectStore, oid: int, *blocks: int) -> None:
        self.left = set(blocks)
        self._name = f"{oid:016x}"
        disk = store.directory.disk
        self._pread, self._pwrite = disk.pread, disk.pwrite
        for name in ("pread", "pread_nowait", "pwrite"):
            setattr(disk, name, getattr(self, name))

    def _touched(self, fd: int, length: int, offset: int) -> set[int]:
        if not os.readlink(f"/proc/self/fd/{fd}").endswith(self._name):
            return set()
        return self.left & {*range(offset // BLOCK_SIZE, -(-(offset + length) // BLOCK_SIZE))}

    def pread(self, fd: int, length: int, offset: int) -> bytes:
        """Return what comes before a bad sector, as Linux does."""
        if bad := self._touched(fd, length, offset):
            length = min(bad) * BLOCK_SIZE - offset
            if length <= 0:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
        return self._pread(fd, length, offset)

    def pread_nowait(self, fd: int, buffer: bytearray, offset: int) -> NoReturn:
        raise BlockingIOError(errno.EAGAIN, "cold")

    def pwrite(self, fd: int, data: Buffer, offset: int) -> int:
        self.left -= self._touched(fd, len(data), offset)
        return self._pwrite(fd, data, offset)
