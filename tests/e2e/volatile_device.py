"""A block device with a volatile write cache: a loop device on a file that a process serves.

The cache is that process's memory, and only a cache flush copies it to the image. So killing the
process is a power cut. It speaks FUSE by itself, to start at once and cost little for each request.

Source: linux/fuse.h, protocol 7.31.
"""

import errno
import mmap
import os
import signal
import stat
import struct
import subprocess
import sys
import threading
import time
import zlib
from array import array

_GETATTR, _OPEN, _READ, _WRITE, _STATFS, _RELEASE, _FSYNC, _INIT = 3, 14, 15, 16, 17, 18, 20, 26
_UNANSWERED = (2, 36, 42)
"""FORGET, INTERRUPT, BATCH_FORGET."""
_DIRECT_IO, _BIG_WRITES, _MAX_PAGES = 1, 1 << 5, 1 << 22
_MAX_WRITE = 1 << 20
_BLOCK = 4096
_WATCHED_FLUSH_S = 0.002
"""How long a watched device takes for a flush, so that a reply that is too early comes first."""
_REQUEST = struct.Struct("<IIQ24x")
_REPLY = struct.Struct("<IiQ")
_RANGE = struct.Struct("<8xQI20x")


class VolatileDevice:
    """An image, powered on. `path` is its loop device, which the caller detaches.

    Args:
        receipts: a file in which the device lists what it makes durable; see `Receipts`.
    """

    def __init__(self, image, receipts=None):
        served = image.with_suffix(".cached")
        served.touch()
        with open("/dev/fuse", "r+b", buffering=0) as fuse:
            options = f"fd=0,rootmode={stat.S_IFREG:o},user_id=0,group_id=0,allow_other"
            mount = ["mount", "-i", "-t", "fuse", "-o", options, "volatile", served]
            subprocess.run(mount, stdin=fuse, check=True)
            # Out of reach of Ctrl-C: cleaning up needs disks that still work.
            server = [sys.executable, "-IS", __file__, image]
            if receipts:
                server.append(receipts)
            self._server = subprocess.Popen(server, stdin=fuse, start_new_session=True)
        try:
            served.stat()  # Linux 6.1 gives a loop device the size that it has cached.
            losetup = ["losetup", "--find", "--show", served]
            self.path = subprocess.check_output(losetup, text=True).strip()
        finally:
            # The mount and the server now end with the loop device, however the test ends.
            subprocess.run(["umount", "--lazy", served], check=True)

    def hang(self):
        """Let every request wait, until `resume` or `cut`."""
        self._server.send_signal(signal.SIGSTOP)

    def resume(self):
        """Answer again."""
        self._server.send_signal(signal.SIGCONT)

    def cut(self):
        """Lose the cache, and fail every request from now on."""
        self._server.kill()
        self._server.wait()


class Receipts:
    """The blocks of 4 KiB that a device has made durable, known by their checksums.

    The device lists a block after it has copied it to the image, and before it answers the flush.
    So a test learns what a power cut would leave at any moment, without having to cut the power.
    """

    def __init__(self, path):
        self.path = path
        path.touch()
        self._read_bytes = 0
        self._checksums = set()
        self._updating = threading.Lock()

    def update(self):
        """Learn what has become durable up to now. Several threads may call it."""
        new = array("I")
        with self._updating, self.path.open("rb") as file:
            file.seek(self._read_bytes)
            listed = file.read()
            new.frombytes(listed[: len(listed) - len(listed) % new.itemsize])
            self._read_bytes += len(new) * new.itemsize
            self._checksums.update(new)

    def has(self, block):
        """Return whether a block with this content was durable at the last `update`."""
        return zlib.crc32(block) in self._checksums


class _Cache:
    """A private mapping of the image, and the ranges in which the two differ."""

    def __init__(self, image, receipts=None):
        self._fd = os.open(image, os.O_RDWR)
        self._receipts_fd = os.open(receipts, os.O_WRONLY | os.O_APPEND) if receipts else None
        self._map = mmap.mmap(self._fd, 0, mmap.MAP_PRIVATE)
        self._map.madvise(mmap.MADV_RANDOM)
        self._bytes = memoryview(self._map)
        self._dirty = set()
        flags = _BIG_WRITES | _MAX_PAGES
        self._fixed = {
            _INIT: struct.pack("<4I4xIIH34x", 7, 31, 0, flags, _MAX_WRITE, 1, 256),
            _GETATTR: struct.pack("<Q8xQQ44xII20x", 3600, 1, len(self._map), stat.S_IFREG, 1),
            _OPEN: struct.pack("<QI4x", 0, _DIRECT_IO),
            _STATFS: bytes(80),
            _RELEASE: b"",
        }

    def answer(self, opcode, body):
        """Return the reply's body; None for a request that a disk does not need."""
        if opcode == _FSYNC:
            if self._receipts_fd is None:
                self._flush()
            else:
                self._flush_with_receipts()
            return b""
        if opcode not in (_READ, _WRITE):
            return self._fixed.get(opcode)
        offset, size = _RANGE.unpack_from(body)
        if opcode == _READ:
            return self._bytes[offset : offset + size]
        self._bytes[offset : offset + size] = body[_RANGE.size :]
        self._dirty.add((offset, size))
        return struct.pack("<I4x", size)

    def _flush(self):
        # In no particular order, as a disk may: power can fail halfway.
        while self._dirty:
            offset, size = self._dirty.pop()
            assert os.pwrite(self._fd, self._bytes[offset : offset + size], offset) == size
        self._map.madvise(mmap.MADV_DONTNEED)

    def _flush_with_receipts(self):
        starts = [at for offset, size in self._dirty for at in range(offset, offset + size, _BLOCK)]
        checksums = array("I", [zlib.crc32(self._bytes[at : at + _BLOCK]) for at in starts])
        time.sleep(_WATCHED_FLUSH_S)
        self._flush()
        os.write(self._receipts_fd, checksums)


def _serve(fuse, cache):
    request = memoryview(bytearray(_MAX_WRITE + 4096))
    while os.readv(fuse, [request]):
        length, opcode, unique = _REQUEST.unpack_from(request)
        if opcode in _UNANSWERED:
            continue
        body = cache.answer(opcode, request[_REQUEST.size : length])
        if body is None:
            os.write(fuse, _REPLY.pack(_REPLY.size, -errno.ENOSYS, unique))
        else:
            os.writev(fuse, [_REPLY.pack(_REPLY.size + len(body), 0, unique), body])


if __name__ == "__main__":
    try:
        _serve(0, _Cache(*sys.argv[1:]))
    except OSError as error:
        if error.errno not in (errno.ENODEV, errno.ENOENT, errno.ECONNABORTED):  # Unmounted.
            raise
