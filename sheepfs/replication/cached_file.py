"""Reading a file only where the page cache has it, without ever starting its disk.

RWF_NOWAIT alone is not enough. It starts readahead, and that waits if the device's queue is full or
the file system must read its own metadata first. Readahead starts at a page that is missing, and at
a page that an earlier readahead has marked if one of the next pages is missing. Nothing shows a
mark, and any read of the page removes it.

Always holds:
- Pages are read only right after mincore(2) has found them in memory.
- The first time, the pages that readahead would look at must be in memory too. If they are not, the
  caller has the daemon read the pages, which removes their marks.
- Nothing is read through the mapping: a page fault may wait for the disk, or raise SIGBUS.

A read can still start the disk if a page is evicted between the check and the read, or if it meets
a mark that came or stayed unnoticed. docs/internals/data-path.md lists those cases.
Source: Linux mm/filemap.c (filemap_get_pages), mm/readahead.c, mm/mincore.c.
"""

from __future__ import annotations

import ctypes
import logging
import mmap
import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from time import monotonic

log = logging.getLogger(__name__)

FRESH_S = 1.0
"""How long the pages behind a read count as cached: a scan costs more than a read."""
_PAGE = mmap.PAGESIZE
_PROT_NONE = 0
_MAP_FAILED = ctypes.c_void_p(-1).value

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long)
_libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
# PyDLL keeps the interpreter's lock: the call never waits, and is made for every read.
_mincore = ctypes.PyDLL(None).mincore
_mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p)


class CachedFile:
    """A file of constant size. Only `read` may be called in an event loop.

    Raises:
        OSError: it cannot be opened, or this user is neither its owner nor root.
    """

    def __init__(self, path: str) -> None:
        # With O_NOATIME a read never causes a write. It also needs the rights without which
        # mincore reports every page as cached.
        flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOATIME | os.O_NOFOLLOW | os.O_NONBLOCK
        self.fd = os.open(path, flags)
        try:
            status = os.fstat(self.fd)
            self._size = status.st_size
            self._address = _map(self.fd, self._size)
        except OSError:
            os.close(self.fd)
            raise
        pages = -(-self._size // _PAGE)
        self._ahead = _readahead_bytes(status.st_dev, self._size) // _PAGE + 1
        self._cached = bytearray(pages)
        """For each page, 1 if it was in memory at the last look."""
        self._cached_at = ctypes.addressof(ctypes.c_char.from_buffer(self._cached))
        self._fresh_until = 0.0
        self._unmarked = bytearray(pages)
        """For each page, 1 if it has been read since it was last found missing."""

    def read(self, offset: int, size: int) -> bytearray | None:
        """Return the bytes; None if that could start the disk. Then have the daemon read them.

        Raises: OSError.
        """
        if offset + size > self._size:
            return None
        first, end = offset // _PAGE, -(-(offset + size) // _PAGE)
        if _mincore(self._address + first * _PAGE, (end - first) * _PAGE, self._cached_at + first):
            _warn_of_filter()
            return None
        is_known_page = end - first == 1 and self._cached[first] and self._unmarked[first]
        if not is_known_page and not self._is_safe(first, end):
            return None
        data = bytearray(size)
        try:
            return data if os.preadv(self.fd, (data,), offset, os.RWF_NOWAIT) == size else None
        except BlockingIOError:
            return None

    def _is_safe(self, first: int, end: int) -> bool:
        """Return whether reading these pages starts no readahead; either way they get read."""
        cached = self._cached
        if cached.find(0, first, end) >= 0:
            self._scan()  # The daemon's readahead may now mark any page that is missing.
            return False
        if self._unmarked.find(0, first, end) < 0:
            return True
        self._unmarked[first:end] = b"\1" * (end - first)
        ahead = end + max(self._ahead, end - first)
        if monotonic() > self._fresh_until or cached.find(0, end, ahead) >= 0:
            self._scan()
        return cached.find(0, first, ahead) < 0

    def _scan(self) -> None:
        """Look at all pages, and forget that the missing ones were read."""
        pages = len(self._cached)
        if _mincore(self._address, self._size, self._cached_at):
            self._cached[:] = bytes(pages)
        self._fresh_until = monotonic() + FRESH_S
        both = int.from_bytes(self._unmarked) & int.from_bytes(self._cached)
        self._unmarked[:] = both.to_bytes(pages)

    def is_removed(self) -> bool:
        """Return whether the file has no name any more. It may be closed meanwhile."""
        try:
            return not os.fstat(self.fd).st_nlink
        except OSError:
            return True

    def close(self) -> None:
        """Close it; whoever closes a removed file last frees its space."""
        _libc.munmap(self._address, self._size)
        os.close(self.fd)


@cache
def _warn_of_filter() -> None:
    log.warning("mincore(2) fails, so local reads are slow: does SystemCallFilter= allow it?")


def _map(fd: int, size: int) -> int:
    # Not Python's mmap: it takes a second descriptor, and gives no address of a read-only mapping.
    address: int = _libc.mmap(None, size, _PROT_NONE, mmap.MAP_SHARED, fd, 0)
    if address == _MAP_FAILED:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return address


def _readahead_bytes(device: int, unknown: int) -> int:
    """Return how far the kernel reads ahead in a file of this device that was just opened."""
    disk = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}")
    for queue in (disk / "queue", disk / "../queue"):  # A partition has that of its disk.
        with suppress(OSError, ValueError):
            return int((queue / "read_ahead_kb").read_text()) << 10
    return unknown
