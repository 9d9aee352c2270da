"""The intent log: one durable append serves all small flushes that wait, whatever they changed.

Writes go to the object files as ever. The log only keeps flushed blocks until those files are
synced; replay.py puts them back after a crash.

Always holds:
- Entries reach the disk in the order in which they were queued, one append at a time.
- No thread waits for the event loop: `commit` itself finishes an append that the loop has started.
- An entry counts until it is revoked. That is allowed only once its object's file is synced with
  header and table, or is durably deleted.
- A block is reused only after a durable append has declared its frame void.
- Every record has room reserved for its revocation, so a full log or disk fails no flush (I14).
- The file is filled with zeros before use: an append changes no metadata of the file system.
- A block is used only once the labels count it, so a replay notices a file that was cut short.
"""

from __future__ import annotations

import errno
import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.direct_writer import MOST_BYTES, DirectWriter
from storaged.store.disk import Disk, DiskHealth, FileDisk, must_succeed, write_all
from storaged.store.entry import StoredObject
from storaged.store.format import block_sum
from storaged.store.intent_format import (
    ENTRIES_PER_FRAME,
    LABELS,
    NAME,
    REVOKE,
    Entry,
    Frame,
    encode_frame,
    encode_label,
)
from storaged.store.reserve import SpaceGuard

MIN_BLOCKS = 256
MAX_BLOCKS = 16_384
"""The log grows on demand up to 64 MiB, or a hundredth of a smaller disk."""
_STEP_BLOCKS = 1024
"""Flushes wait for the sync of one step of growth."""
_HEADERS = 2
_DIRECT_BLOCKS = MOST_BYTES // BLOCK_SIZE


class Delta(NamedTuple):
    """The blocks of an object that were written since it had version `prev`."""

    prev: int
    blocks: dict[int, bytes]


class _Queued(NamedTuple):
    """An entry that has no place yet; a revocation has no data."""

    oid: int
    version: int
    block: int
    pg: int
    pool: int
    data: bytes | None
    prev: int = 0
    lineage: int = 0


class _Append(NamedTuple):
    """Blocks with their places, and the number behind their last entry."""

    places: list[int]
    blocks: list[bytes]
    end: int


class IntentLog:
    """The log of one open store. Thread-safe; only methods that say so block.

    It has no file, and no room, until `grow`.
    """

    def __init__(self, disk: Disk, health: DiskHealth) -> None:
        self._disk = disk
        self._health = health
        self._lock = threading.Lock()
        self._appending = threading.Lock()
        self._append: _Append | None = None
        """Taken from the queue, and not durable yet."""
        self._direct: DirectWriter | None = None
        self._is_in_flight = False
        self._fd = -1
        self._nonce = 0
        self._size = 0
        self._free: deque[int] = deque()
        self._promised = 0
        """Free blocks that are kept for the queue, and for revocations."""
        self._queue: list[_Queued] = []
        self._queue_cost = 0
        self._frames: deque[tuple[int, list[int]]] = deque()
        """Frames on disk, oldest first: the number behind the last entry, and the blocks."""
        self._live: dict[int, list[int]] = {}
        """Object -> the first entry of each of its records that still counts."""
        self._floor = 0
        self._last_revocation = 0
        self.count = 0
        """Entries queued since the start."""
        self.durable = 0
        """How many of them are on stable storage."""

    def add(self, records: Sequence[tuple[StoredObject, Delta]]) -> bool:
        """Queue objects' changed blocks with their present versions; False if there is no room."""
        blocks = sum([len(delta.blocks) for _, delta in records])
        cost = blocks + _HEADERS * -(-blocks // ENTRIES_PER_FRAME)
        reserve = _HEADERS * len(records)
        with self._lock:
            if self._promised + cost + reserve > len(self._free):
                return False
            self._promised += cost + reserve
            self._queue_cost += cost
            for entry, (prev, changed) in records:
                oid, version, pg, pool = entry.oid, entry.version, entry.pg, entry.pool
                self._live.setdefault(oid, []).append(self.count)
                for block, data in changed.items():
                    item = _Queued(oid, version, block, pg, pool, data, prev, entry.lineage)
                    self._queue.append(item)
                self.count += len(changed)
        return True

    def revoke(self, oids: Iterable[int], before: int) -> None:
        """Queue the end of these objects' entries that were queued before `count` was `before`."""
        with self._lock:
            for oid in oids:
                records = self._live.get(oid)
                if not records or records[0] >= before:
                    continue
                later = [number for number in records if number >= before]
                if later:
                    self._live[oid] = later
                else:
                    del self._live[oid]
                # One record's reserve pays for the entry.
                self._promised -= _HEADERS * (len(records) - len(later) - 1)
                self._queue_cost += _HEADERS
                self._queue.append(_Queued(oid, before, REVOKE, 0, 0, None))
                self.count = self._last_revocation = self.count + 1

    def objects(self) -> list[int]:
        """Return the objects that have entries which count."""
        with self._lock:
            return list(self._live)

    @property
    def is_empty(self) -> bool:
        """Whether no entry counts."""
        return not self._live

    @property
    def is_revoking(self) -> bool:
        """Whether a replay could still undo what a sync of object files has made durable."""
        return self._last_revocation > self.durable

    @property
    def is_crowded(self) -> bool:
        """Whether at most half is free: time to `grow`, or for a checkpoint."""
        return 2 * (len(self._free) - self._promised) <= self._size

    def commit(self) -> None:
        """Make all durable that was queued before this call. Blocks.

        Raises DiskError: the store is out of use for good (I5).
        """
        wanted = self.count
        with self._appending:
            self._health.check()
            while self.durable < wanted:
                if self._is_in_flight:
                    self._await_direct()
                    continue
                append = self._append or self._take()
                try:
                    self._health.insist(self._write, append.places, append.blocks)
                except OSError as error:
                    raise self._health.fail(error, NAME) from error
                self._health.sync(self._disk.fdatasync, self._fd)
                self._appended(append)

    def enable_direct(self) -> DirectWriter:
        """Allow `start_commit`, from the next `grow` on. Raises OSError if it cannot work here."""
        disk = self._disk
        # Elsewhere a direct write may allocate, or silently become a blocking one.
        if not isinstance(disk, FileDisk) or not disk.has_reliable_syncfs or disk.copies_on_write:
            raise OSError(errno.EOPNOTSUPP, "the file system is neither ext4 nor XFS")
        self._direct = self._direct or DirectWriter()
        return self._direct

    def start_commit(self) -> bool:
        """Start a direct write of all that is queued; return False if it takes a `commit`."""
        if self._direct is None or not self._appending.acquire(blocking=False):
            return False
        try:
            is_small = 0 < len(self._queue) <= _DIRECT_BLOCKS - _HEADERS
            if not is_small or self._append or self._health.failed:
                return False
            places, blocks, _ = self._take()
            first, count = places[0], len(places)
            if count <= _DIRECT_BLOCKS and places == [*range(first, first + count)]:
                self._is_in_flight = self._direct.start(b"".join(blocks), first * BLOCK_SIZE)
            return self._is_in_flight
        finally:
            self._appending.release()

    def end_commit(self) -> bool:
        """Finish a commit whose direct write has ended; return False if it takes a `commit`.

        Raises DiskError: the store is out of use for good (I5).
        """
        if not self._appending.acquire(blocking=False):
            return False
        try:
            if self._is_in_flight:
                self._await_direct()
            self._health.check()
            return self._append is None
        finally:
            self._appending.release()

    def _await_direct(self) -> None:
        assert self._direct is not None
        assert self._append is not None
        self._is_in_flight = False
        try:
            if self._direct.wait():
                self._appended(self._append)
        except OSError as error:
            raise self._health.fail(error, "flush") from error

    def _take(self) -> _Append:
        """Turn the queue into the next append."""
        with self._lock:
            queue, self._queue = self._queue, []
            end = self.count
            if self._last_revocation > self.durable:
                self._floor = min((records[0] for records in self._live.values()), default=end)
            frames = -(-len(queue) // ENTRIES_PER_FRAME)
            need = _HEADERS * frames + sum([item.data is not None for item in queue])
            places = [self._free.popleft() for _ in range(need)]
            self._promised -= self._queue_cost
            self._queue_cost = 0
        self._append = _Append(places, self._encode(queue, places, end), end)
        return self._append

    def _appended(self, append: _Append) -> None:
        self._append = None
        with self._lock:
            self.durable = append.end
            # The last frame stays: it has the floor.
            while len(self._frames) > 1 and self._frames[0][0] <= self._floor:
                self._free += self._frames.popleft()[1]

    def _encode(self, queue: Sequence[_Queued], places: list[int], end: int) -> list[bytes]:
        """Return the blocks of an append, one for each of `places`, and record its frames."""
        begin = end - len(queue)
        blocks: list[bytes] = []
        for start in range(0, len(queue), ENTRIES_PER_FRAME):
            front = len(blocks)
            blocks.append(b"")
            entries = []
            for item in queue[start : start + ENTRIES_PER_FRAME]:
                oid, version, block, pg, pool, data, prev, lineage = item
                check = place = 0
                if data is not None:
                    check, place = block_sum(data), places[len(blocks)]
                    blocks.append(data)
                entries.append(Entry(oid, version, check, place, block, pg, pool, prev, lineage))
            frame = Frame(begin + start, begin, end, self._floor, entries)
            blocks[front] = encode_frame(self._nonce, frame)
            blocks.append(blocks[front])
            self._frames.append((frame.first + len(entries), places[front : len(blocks)]))
        return blocks

    def _write(self, places: Sequence[int], blocks: Sequence[bytes]) -> None:
        """Write blocks to their places, neighbours together (OSError)."""
        start = 0
        for i in range(1, len(places) + 1):
            if i == len(places) or places[i] != places[i - 1] + 1:
                data = b"".join(blocks[start:i])
                write_all(self._disk, self._fd, data, places[start] * BLOCK_SIZE)
                start = i

    def grow(self, space: SpaceGuard, announce: Callable[[int], None]) -> bool:
        """Make the file, or enlarge it; return False if it has its full size. Blocks.

        `announce` durably records the nonce of a new file (OSError). One thread at a time.
        Raises NoSpaceError: it stays as it is; DiskError.
        """
        self._health.check()
        try:
            most = min(MAX_BLOCKS, self._disk.space().total // 100 // BLOCK_SIZE)
            size = max(MIN_BLOCKS, min(most, 2 * self._size, self._size + _STEP_BLOCKS))
            if size <= self._size:
                return False
            space.check((size - self._size) * BLOCK_SIZE)
            if self._fd < 0:
                self._fd = self._disk.open(NAME, create=True, truncate=True)
                self._nonce = int.from_bytes(os.urandom(8), "little") or 1
            first = self._extend(size, announce)
        except OSError as error:
            raise self._health.refuse(error, NAME) from error
        if self._direct is not None:
            with suppress(OSError):  # Threads do the appends then.
                self._direct.attach(self._fd)
        with self._lock:
            self._free += range(first, size)
            self._size = size
        return True

    def _extend(self, size: int, announce: Callable[[int], None]) -> int:
        """Fill the file durably up to `size` blocks; return the first new free one (OSError)."""
        disk, old = self._disk, self._size
        # An empty log has a frame, too, so that a file that lost its content is noticed.
        empty = _HEADERS * encode_frame(self._nonce, Frame(0, 0, 0, 0, ()))
        labels = LABELS * encode_label(self._nonce, size)
        start = b"" if old else labels + empty
        write_all(disk, self._fd, start.ljust((size - old) * BLOCK_SIZE, b"\0"), old * BLOCK_SIZE)
        self._health.sync(disk.fdatasync, self._fd)
        if old:
            write_all(disk, self._fd, labels, 0)
            self._health.sync(disk.fdatasync, self._fd)
        # Linux 6.1 writes a large folio back whole when one block of it changes.
        disk.drop_cache(self._fd)
        if old:
            return old
        must_succeed(disk.fsync_dir, "")
        announce(self._nonce)
        self._frames.append((0, list(range(LABELS, LABELS + _HEADERS))))
        return LABELS + _HEADERS

    def close(self) -> None:
        """Close the file. Blocks."""
        with self._appending:
            if self._direct is not None:
                self._direct.close()
            if self._fd >= 0:
                self._disk.close(self._fd)
                self._fd = -1
