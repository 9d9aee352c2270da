"""Durable writes past the page cache, for a thread.

A sync would also wait for all other changed pages of the file.

Always holds: a write makes only its own bytes durable. An error counts as a failed sync (I5).
"""

from __future__ import annotations

import errno
import mmap
import os
from collections import deque
from collections.abc import Iterable
from contextlib import suppress

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer
from storaged.store.segments.files import Files
from storaged.store.segments.staging import LargeData

MOST_BYTES = 12 << 20
_MOST_PARTS = 1024
"""Of one system call (IOV_MAX)."""


class Uncached:
    """For one thread at a time, and files that `has_direct_io` approves."""

    def __init__(self) -> None:
        self._buffer = mmap.mmap(-1, MOST_BYTES, mmap.MAP_PRIVATE)
        with suppress(OSError):  # Each write pins its pages, and describes each one to the drive.
            self._buffer.madvise(mmap.MADV_HUGEPAGE)

    def write_runs(self, files: Files, blocks: LargeData, runs: list[list[int]]) -> bool:
        """Like `write`, for blocks by address, and their `extents`."""
        return all(self._write_run(files, blocks, start, end) for start, end in runs)

    def _write_run(self, files: Files, blocks: LargeData, start: int, end: int) -> bool:
        fd, step = files.segments[start // files.span][0], MOST_BYTES // BLOCK_SIZE
        if 0 < len(parts := blocks.staged(start, end)) <= _MOST_PARTS:
            return _write_aligned(fd, parts, start % files.span * BLOCK_SIZE)
        return all(
            self.write(
                fd,
                map(blocks.__getitem__, range(at, min(end, at + step))),
                at % files.span * BLOCK_SIZE,
            )
            for at in range(start, end, step)
        )

    def write(self, fd: int, parts: Iterable[Buffer], offset: int) -> bool:
        """Write whole blocks, up to `MOST_BYTES`; False: write them the usual way (OSError)."""
        buffer = self._buffer
        buffer.seek(0)
        deque(map(buffer.write, parts), 0)
        return _write_aligned(fd, [memoryview(buffer)[: buffer.tell()]], offset)


def _write_aligned(fd: int, parts: list[memoryview], offset: int) -> bool:
    try:
        # Not kept: a large drive has thousands of segments.
        direct = os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
    except OSError:
        return False
    try:
        return os.pwritev(direct, parts, offset) == sum(map(len, parts))
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOMEM):
            raise
        return False
    finally:
        os.close(direct)
