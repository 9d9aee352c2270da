"""Segments and table files, as one space of block addresses.

Always holds:
- An address from `TABLES` on is that of a *page*, which lies at the same offset of two files.
- No run of addresses in use spans two files, since each begins with its bitmaps (bitmaps.py).
- All methods but `read_cached` block and raise OSError, and several threads may call them at once.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import TypeAlias

from xxhash import xxh3_64_intdigest

from sheepfs import kernels
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer
from sheepfs.kernels import block_writes
from storaged.store.disk import (
    Disk,
    DiskHealth,
    FileDisk,
    copies_on_write,
    fits,
    prefetcher,
    read_around,
    trusts_syncfs,
    write_all,
)
from storaged.store.extent_map import Extent
from storaged.store.workers import Pacing, Unpaced

TABLES = 1 << 48
PIECE = 256
"""Room goes back to the file system in aligned runs of so many blocks."""
MOST_RUNS = 32
"""A read that needs more requests to the drive is *scattered*, and goes in rounds."""
LEAST_RUNS = 2
"""A round has from this many requests to `MOST_RUNS`."""
_write = kernels.pick(block_writes.write)
_SYNC_ALL = 16
"""More files than this are written back together, with one flush of the drive's cache."""
Extents: TypeAlias = Iterable[Sequence[int]]
"""Runs [start, end) of addresses."""


def extents(addresses: Iterable[int]) -> list[list[int]]:
    """Return [start, end) of each run among distinct addresses, in ascending order."""
    ordered, at, found = sorted(addresses), 0, []
    while at < len(ordered):
        first, step = at, 1
        while step:  # It gallops, so a long run takes few steps.
            if at + step < len(ordered) and ordered[at + step] == ordered[at] + step:
                at, step = at + step, 2 * step
            else:
                step //= 2
        found.append([ordered[first], ordered[at] + 1])
        at += 1
    return found


def _is_dense(fd: int, size_bytes: int) -> bool:
    """Return whether a file has at least this size, and no holes."""
    status = os.fstat(fd)
    return size_bytes <= status.st_size <= status.st_blocks * 512


def refuse_loss(part: str, reason: str) -> None:
    """Serve as `Files.on_loss` for a caller that needs the whole store."""
    raise CorruptError(reason)


class Files:
    """The open files of a store. `span` is the number of blocks in a segment: a power of two."""

    def __init__(
        self, disk: Disk, health: DiskHealth, span: int, *, is_read_only: bool = False
    ) -> None:
        self.is_read_only = is_read_only
        """Nothing is synced or mended on the way."""
        self.disk = disk
        self._prefetch = prefetcher(disk)
        self._scattered = threading.Lock()
        self._next_in_line = threading.Lock()
        """Locks are not fair: without this, a thread would take `_scattered` again at once."""
        self._round_runs: float = MOST_RUNS
        """Guarded by `_scattered`."""
        self.pacing: Pacing = Unpaced()
        self.is_btrfs = isinstance(disk, FileDisk) and disk.is_btrfs
        self.health = health
        self.span = span
        self.segments: dict[int, list[int]] = {}
        """Address // span -> the descriptors of its copies."""
        self._opened: dict[str, int] = {}
        self.watermark: int | None = None
        self.on_loss: Callable[[str, str], None] = refuse_loss
        """A start calls it with a part and a reason, before it mends the traces of a loss."""

    def open(self, path: str, create: bool = False) -> int:
        """Open a file until `close`."""
        if path not in self._opened:
            self._opened[path] = self.disk.open(path, create=create)
        if create:
            self.health.sync(self.disk.fsync_dir, path.rpartition("/")[0])
        return self._opened[path]

    def open_segment(self, number: int, create: bool = False) -> None:
        """Open a segment, or both copies of a table file."""
        table = number - TABLES // self.span
        paths = (
            [f"segments/{number}"] if table < 0 else [f"tables/{table}", f"tables/{table}.second"]
        )
        self.segments[number] = [self.open(path, create) for path in paths]

    def drop_caches(self) -> None:
        """Make reads of all open files return what the drive durably has."""
        if not self.is_read_only:
            self._sync_files(list(self._opened.values()))
        for fd in self._opened.values():
            self.disk.drop_cache(fd)

    def close(self) -> None:
        """Close all files."""
        while self._opened:
            self.disk.close(self._opened.popitem()[1])

    def read_cached(self, address: int, count: int) -> bytes:
        """Return blocks as far as the page cache has them. Any error shows in a blocking read."""
        buffer = bytearray(count * BLOCK_SIZE)
        number, block = divmod(address, self.span)
        try:
            size = self.disk.pread_nowait(self.segments[number][0], buffer, block * BLOCK_SIZE)
        except OSError:
            return b""
        return bytes(buffer)[:size]

    def read_file(self, fd: int, block: int, count: int) -> bytes:
        """Read blocks; those that are unreadable or missing are zeros, which no checksum fits."""
        data, bad = read_around(self.disk, fd, count * BLOCK_SIZE, block * BLOCK_SIZE)
        self.health.unreadable += len(bad)
        return data.ljust(count * BLOCK_SIZE, b"\0")

    def reaches(self, fd: int, block: int) -> bool:
        """Return whether a file is long enough to have a block."""
        return len(read_around(self.disk, fd, BLOCK_SIZE, block * BLOCK_SIZE)[0]) == BLOCK_SIZE

    def has_full_length(self, fd: int) -> bool:
        """Return whether a segment reaches its last block."""
        if isinstance(self.disk, FileDisk):
            return os.fstat(fd).st_size >= self.span * BLOCK_SIZE
        return self.reaches(fd, self.span - 1)

    def layout(self, number: int) -> list[Extent]:
        """Return the extents that the file system has allocated for a segment, if it tells."""
        disk, fd = self.disk, self.segments[number][0]
        return disk.extents(fd, 0, self.span) if hasattr(disk, "extents") else []

    def read(self, address: int, count: int) -> bytes:
        """Read consecutive blocks, unverified."""
        return self.read_file(self.segments[address // self.span][0], address % self.span, count)

    def prefetch(self, runs: Sequence[list[int]]) -> None:
        """Start to read extents of data. If they are many, read them now, a few at a time.

        An object may lie in a thousand extents, and each commit would queue behind all of them.
        """
        if len(runs) <= MOST_RUNS:
            self.prefetch_at_once(runs)
            return
        while runs:
            with self._next_in_line:
                self._scattered.acquire()
            try:
                count = int(self._round_runs)
                self._read_round(runs[:count])
            finally:
                self._scattered.release()
            runs = runs[count:]

    def _read_round(self, runs: Sequence[list[int]]) -> None:
        """Read extents into the page cache, and size the next round by the time that this took."""
        pacing = self.pacing
        began = pacing.now()
        self.prefetch_at_once(runs)
        for _, end in runs:
            self._wait_for(end - 1)
        share = (pacing.now() - began) / pacing.round_s()
        if share > 1:
            self._round_runs = max(self._round_runs / share, LEAST_RUNS)
        else:
            # Grow with the time spent, so that cached rounds do not pass for a fast drive.
            self._round_runs = min(self._round_runs + share, MOST_RUNS)

    def _wait_for(self, address: int) -> None:
        number, block = divmod(address, self.span)
        with suppress(OSError):  # The read that needs this block meets the error again.
            self.disk.pread(self.segments[number][0], BLOCK_SIZE, block * BLOCK_SIZE)

    def prefetch_at_once(self, runs: Iterable[Sequence[int]]) -> None:
        """Start to read extents, so that the drive works on all of them at once."""
        for start, end in runs:
            fd = self.segments[start // self.span][0]
            self._prefetch(fd, (end - start) * BLOCK_SIZE, start % self.span * BLOCK_SIZE)

    def load(self, address: int, checksum: int, every_copy: bool = False) -> bytes | None:
        """Return a verified page, or None. A bad copy that is met is rewritten."""
        number, block = divmod(address, self.span)
        good, bad = None, []
        for fd in self.segments[number]:
            if good is None or every_copy:
                data = self.read_file(fd, block, 1)
                if (xxh3_64_intdigest(data) or 1) == checksum:
                    good = data
                else:
                    bad.append(fd)
        if good is not None and not self.is_read_only:
            for fd in bad:
                write_all(self.disk, fd, good, block * BLOCK_SIZE)
                self.sync_file(fd)
        return good

    def write(self, blocks: Mapping[int, Buffer]) -> set[int]:
        """Write blocks to their addresses; return the segments to `sync`."""
        if self.disk.pwrite is os.pwrite:
            _write(self.segments, self.span, sorted(blocks), blocks)
        else:
            block_writes.write(self.segments, self.span, sorted(blocks), blocks, self.disk.pwrite)
        return set(map(self.span.__rfloordiv__, blocks))

    def sync(self, numbers: Iterable[int]) -> None:
        """Make segments durable. Raises DiskError."""
        self._sync_files([fd for number in sorted(numbers) for fd in self.segments[number]])

    def _sync_files(self, fds: list[int]) -> None:
        if len(fds) > _SYNC_ALL and trusts_syncfs(self.disk):
            self.health.sync_all(self.disk.syncfs)
            fds = fds[:1]  # For the drive's cache: see `Disk.has_reliable_syncfs`.
        for fd in fds:
            self.sync_file(fd)

    def sync_file(self, fd: int) -> None:
        """Make a file durable. Raises DiskError."""
        self.health.sync(self.disk.fdatasync, fd)

    def evict(self, addresses: Iterable[int]) -> None:
        """Make the next reads of blocks go to the drive, where that is possible."""
        for start, end in extents(addresses):
            offset, length = start % self.span * BLOCK_SIZE, (end - start) * BLOCK_SIZE
            for fd in self.segments[start // self.span]:
                if isinstance(self.disk, FileDisk):
                    os.posix_fadvise(fd, offset, length, os.POSIX_FADV_DONTNEED)
                else:
                    self.disk.drop_cache(fd)

    def allocate(self, start: int, end: int) -> None:
        """Have the file system set room aside for free blocks; their content is undefined."""
        offset, length = start % self.span * BLOCK_SIZE, (end - start) * BLOCK_SIZE
        for fd in self.segments[start // self.span]:
            if not isinstance(self.disk, FileDisk):
                write_all(self.disk, fd, bytes(length), offset)
            # A full file system may refuse even what it has given already.
            elif start < TABLES or not _is_dense(fd, offset + length):
                # btrfs frees only whole extents, so there no extent may span two pieces.
                step = (PIECE if self.is_btrfs and start < TABLES else self.span) * BLOCK_SIZE
                cuts = range(offset - offset % step + step, offset + length, step)
                for low, high in pairwise([offset, *cuts, offset + length]):
                    os.posix_fallocate(fd, low, high - low)

    def update_free_space(self) -> None:
        """Make `Disk.space` show what was allocated. btrfs does so only after a commit."""
        if self.is_btrfs:
            self.health.sync_all(self.disk.syncfs)

    def fill_holes(self, fd: int, blocks: int, *, by_writing: bool = False) -> bool:
        """Durably allocate the holes in a file's first blocks; return whether all have room.

        The file keeps its size and content. `by_writing` is for a file whose later writes must not
        change the file system's metadata.
        """
        if not isinstance(self.disk, FileDisk):
            return True
        end = min(blocks, os.fstat(fd).st_size // BLOCK_SIZE)
        edges = [0, *(at for extent in self.disk.extents(fd, 0, end) for at in extent[:2]), end]
        holes = [hole for hole in map(range, edges[::2], edges[1::2]) if hole]

        def fill() -> None:
            for hole in holes:
                os.posix_fallocate(fd, hole.start * BLOCK_SIZE, len(hole) * BLOCK_SIZE)
                # A file system that copies on write gains nothing, and may store zeros as holes.
                if by_writing and not copies_on_write(self.disk):
                    for at in hole[::PIECE]:
                        # Not zeros: with smaller blocks than ours, a part may hold data.
                        data = self.read_file(fd, at, min(PIECE, hole.stop - at))
                        write_all(self.disk, fd, data, at * BLOCK_SIZE)

        before = self.disk.allocated(fd)
        has_room = fits(fill)
        if self.disk.allocated(fd) != before:
            self.sync_file(fd)
        return has_room

    def punch(self, start: int, end: int) -> None:
        """Give the room of free blocks back to the file system."""
        for fd in self.segments[start // self.span]:
            self.disk.punch(fd, start % self.span * BLOCK_SIZE, (end - start) * BLOCK_SIZE)
