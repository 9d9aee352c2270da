"""A disk's file, opened for direct I/O as QEMU does it, and the parts of it that are used."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from torture.disk_model import SECTOR, Image, Violation, decode, encode

# Sizes and positions are in sectors.
BLOCK = 4096 // SECTOR
OBJECT = (4 << 20) // SECTOR
OBJECTS = 24
REGIONS = [
    range(OBJECT // 2),
    *(range(n * OBJECT - 16 * BLOCK, n * OBJECT + 16 * BLOCK) for n in range(1, OBJECTS)),
]
"""What is written: one large region, and one across each border between objects.

They are small, so that requests often meet and all of them can be read after each fault.
"""
SCRATCH = range(OBJECTS * OBJECT, OBJECTS * OBJECT + BLOCK)
"""A block outside the model. A write to it takes the disk."""
COLD_REGIONS = [
    range(n * OBJECT, n * OBJECT + 160 * BLOCK) for n in range(OBJECTS + 1, OBJECTS + 7)
]
"""Only with `--packing`: each is alone in its object, seldom changed, and enough for a pack."""

PUNCH_HOLE, ZERO_RANGE = 0x03, 0x11
"""Modes of `fallocate`, both with FALLOC_FL_KEEP_SIZE."""

_libc = ctypes.CDLL(None, use_errno=True)
_FLOCK = struct.Struct("hhqqi4x")
_QEMU_WRITES, _QEMU_SHARES_NO_WRITES = 101, 201


def fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    """Call fallocate(2), which Python does not offer with a mode (OSError)."""
    if _libc.fallocate(fd, mode, ctypes.c_long(offset), ctypes.c_long(length)) != 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))


class DirectFile:
    """An open file. Its methods raise OSError, and threads may call them concurrently."""

    def __init__(self, path: Path, mode: int = os.O_RDWR, cold: Sequence[range] = ()) -> None:
        self.path = path
        self.cold = cold
        self._fd = os.open(path, mode | os.O_DIRECT)

    def read(self, sectors: range) -> Image:
        """Return what the sectors hold."""
        return decode(sectors.start, self.read_bytes(sectors))

    def read_bytes(self, sectors: range) -> bytes:
        """Return the sectors' data."""
        with mmap.mmap(-1, len(sectors) * SECTOR) as buffer:
            done = os.preadv(self._fd, [buffer], sectors.start * SECTOR)
            if done != len(buffer):
                # The kernel splits a large read, and hides the error of a later part: ask for it.
                os.preadv(self._fd, [buffer], sectors.start * SECTOR + done)
                raise Violation(f"short read of {self.path} at sector {sectors.start}")
            return buffer[:]

    def read_regions(self) -> Image:
        """Return what all regions hold."""
        return {
            s: number
            for region in (*REGIONS, *self.cold)
            for s, number in self.read(region).items()
        }

    def write(self, sectors: range, number: int) -> None:
        """Fill the sectors with the data of write `number`."""
        self.write_bytes(sectors.start, encode(sectors, number))

    def write_bytes(self, sector: int, data: bytes) -> None:
        """Write whole sectors, from this one on."""
        with mmap.mmap(-1, len(data)) as buffer:
            buffer[:] = data
            if os.pwrite(self._fd, buffer, sector * SECTOR) != len(buffer):
                raise OSError(errno.EIO, "short write")

    def discard(self, sectors: range) -> None:
        """Punch a hole."""
        fallocate(self._fd, PUNCH_HOLE, sectors.start * SECTOR, len(sectors) * SECTOR)

    def flush(self) -> None:
        """Make all acknowledged changes durable."""
        os.fdatasync(self._fd)

    def lock(self) -> None:
        """Take a QEMU's locks for writing, then look for another's (EBUSY)."""
        for byte in (_QEMU_WRITES, _QEMU_SHARES_NO_WRITES):
            self._fcntl(fcntl.F_OFD_SETLK, fcntl.F_RDLCK, byte)
        if self._fcntl(fcntl.F_OFD_GETLK, fcntl.F_WRLCK, _QEMU_WRITES) != fcntl.F_UNLCK:
            self.unlock()
            raise OSError(errno.EBUSY, 'failed to get the "write" lock')

    def unlock(self) -> None:
        """Drop the locks, as the source of a live migration does."""
        for byte in (_QEMU_SHARES_NO_WRITES, _QEMU_WRITES):
            self._fcntl(fcntl.F_OFD_SETLK, fcntl.F_UNLCK, byte)

    def _fcntl(self, command: int, kind: int, byte: int) -> int:
        reply = fcntl.fcntl(self._fd, command, _FLOCK.pack(kind, os.SEEK_SET, byte, 1, 0))
        return int(_FLOCK.unpack(reply)[0])

    def close(self) -> None:
        """Close the file if it is open. Nothing relies on the result."""
        fd, self._fd = self._fd, -1
        with suppress(OSError):
            os.close(fd)
