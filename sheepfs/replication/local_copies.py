"""Reading objects directly from the files of a storage daemon on this host.

The holder of a VDI knows what each block must be: it got the object's table of checksums from a
member, and has updated it with each write since. So it reads a block straight from a member's file.

Always holds:
- A block is accepted only if it has the expected checksum; otherwise a member is asked as usual. So
  it does not matter what that daemon is doing, or whether it is still a member.
- The event loop never waits for that disk, which may hang: what is not in memory is asked for as
  usual (cached_file.py), and files are opened, examined and closed in threads.
- Files are open only as long as their node can be reached, so a disk can be removed from this host
  without regard to mounts.
- An object's table is forgotten whenever its replicas may differ, and at detach.
"""

from __future__ import annotations

import logging
import resource
import threading
from array import array
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING
from weakref import WeakSet

import trio
from xxhash import xxh3_64_intdigest

from sheepfs.core.checksums import block_digests
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE, describe_oid, object_path
from sheepfs.core.wire import Buffer, Op
from sheepfs.replication.cached_file import CachedFile
from sheepfs.tasks import sleep_about

if TYPE_CHECKING:
    from sheepfs.net.link import Link
    from sheepfs.replication.object_reader import ObjectReader
    from sheepfs.replication.object_writes import ObjectState, ObjectWrite

log = logging.getLogger(__name__)

READS_BEFORE = 4
"""An object's file is opened after this many reads; opening costs about two reads."""
READS_BETWEEN = 1000
"""A failed open is retried after this many reads."""
MOST_COUNTED = 1 << 16
MOST_OPEN = 4096
"""Open objects of all VDIs, 10 KiB each; also capped at a quarter of the descriptor limit."""
MISSES = 64
"""The table is fetched again after this many checksum mismatches."""
LOOK_EVERY_S = 5.0
"""Interval for closing deleted files, which take up space while they are open."""
_WRITE = int(Op.WRITE)
_UNKNOWN = 0
_ZEROS = xxh3_64_intdigest(bytes(BLOCK_SIZE))


class LocalCopy:
    """One object: a member's file, and the checksums that its blocks must have."""

    __slots__ = ("_changed", "_sums", "file", "misses")

    def __init__(self) -> None:
        self.misses = 0
        self.file: CachedFile | None = None
        self._sums: array[int] | None = None
        self._changed: dict[int, int] = {}
        """Checksums of blocks that changed before there was a table."""

    def begin(self, file: CachedFile, sums: bytes) -> None:
        """Start using an open file, with a table fetched after this copy was created."""
        # In a table 0 is a block of zeros, and 1 a checksum of 0 or 1.
        table = array(
            "Q", [_ZEROS if s == 0 else _UNKNOWN if s == 1 else s for s in array("Q", sums)]
        )
        for block, expected in self._changed.items():
            table[block] = expected
        self.file, self._sums = file, table

    def change(self, write: ObjectWrite) -> None:
        """Note what is about to be written."""
        offset, span = write.offset, write.span
        first = offset // BLOCK_SIZE
        known = self._changed if self._sums is None else self._sums
        if write.op != _WRITE or (offset | span) % BLOCK_SIZE or write.base is not None:
            for block in range(first, -(-(offset + span) // BLOCK_SIZE)):
                known[block] = _UNKNOWN
        elif span == BLOCK_SIZE:
            known[first] = write.checksum
        else:
            for block, expected in enumerate(block_digests(memoryview(write.payload)), first):
                known[block] = expected

    def read(self, offset: int, length: int) -> Buffer | None:
        """Return the bytes; None if they are not in memory or fail the checksum."""
        sums, file = self._sums, self.file
        if sums is None or file is None:
            return None
        first, skip = offset // BLOCK_SIZE, offset % BLOCK_SIZE
        end = -(-(offset + length) // BLOCK_SIZE)
        size = (end - first) * BLOCK_SIZE
        try:
            data = file.read(offset - skip, size)
        except OSError as error:
            log.debug("a file on this host is not used: %s", error)
            self._sums = None
            return None
        if data is None:
            return None
        if size == BLOCK_SIZE:
            is_good = xxh3_64_intdigest(data) == sums[first] != _UNKNOWN
        else:
            expected = sums[first:end].tolist()
            is_good = all(expected) and block_digests(memoryview(data)) == expected
        if not is_good:
            self.misses += 1
            return None
        return data if size == length else memoryview(data)[skip : skip + length]


class LocalCopies:
    """The objects of one attached VDI that are read from files of this host.

    Args:
        objects: reads what is not read here; its holder knows which replicas are equal.
        nursery: for opening them.
    """

    def __init__(self, objects: ObjectReader, nursery: trio.Nursery) -> None:
        assert objects.holder is not None
        self._objects = objects
        self._holder = objects.holder
        self._router = objects.holder.router
        self._nursery = nursery
        self._reads: Counter[int] = Counter()
        self._open: dict[int, tuple[ObjectState, LocalCopy, Link]] = {}
        self._is_over = False
        self._opening = trio.CapacityLimiter(1)
        """A separate limiter: a disk that hangs must not take the threads that others need."""
        self._router.on_lost.append(self._close_all_of)
        _in_use.add(self)
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._most = min(MOST_OPEN, soft // 4)

    def asked(self, oid: int, copy: LocalCopy | None) -> None:
        """Count a read that went to a member; `copy` is the object's local copy, if any."""
        if copy is not None:
            if copy.misses > MISSES and oid in self._open:
                self._drop(oid)
            return
        self._reads[oid] += 1
        if self._reads[oid] == READS_BEFORE:
            self._nursery.start_soon(self._begin, oid)
        if len(self._reads) > MOST_COUNTED:
            self._reads.clear()

    def _drop(self, oid: int) -> None:
        _close((self._forget(oid),))

    def _forget(self, oid: int) -> CachedFile:
        """Stop using an object's file, and return it for the caller to close."""
        state, copy, _ = self._open.pop(oid)
        if state.local is copy:
            state.local = None
        file, copy.file = copy.file, None
        assert file is not None
        return file

    def _close_all_of(self, lost: Link | None) -> None:
        """Close the files of a node, or of all."""
        oids = [oid for oid, (_, _, link) in self._open.items() if lost in (None, link)]
        _close([self._forget(oid) for oid in oids])

    def _member(self, oid: int) -> tuple[Link, str] | None:
        """Return a member on this host, and the path of its file, if there is one."""
        pool, pg = self._router.map.place(oid)
        link = self._objects.source(oid, pool, pg)
        if link is None or not link.directory:
            return None
        return link, f"{link.directory}/{object_path(oid, pool, pg)}"

    async def _begin(self, oid: int) -> None:
        member = self._member(oid)
        if member is None or self._holder.is_over:
            self._reads[oid] = -READS_BETWEEN
            return
        link, path = member
        state = self._holder.state(oid)
        copy = state.local = LocalCopy()
        # The fetched table may or may not include the writes in flight.
        for write in (*state.writes, *state.queue):
            copy.change(write)
        try:
            sums = await self._objects.sums(oid)
            file = await _open(path, self._opening)
        except (SheepError, OSError) as error:
            log.debug("%s is not read from %s: %s", describe_oid(oid), path, error)
            self._reads[oid] = -READS_BETWEEN
            if state.local is copy:
                state.local = None
            return
        self._reads.pop(oid, None)
        if state.local is copy and (self._is_over or link.lost):
            state.local = None
        if state.local is not copy:
            _close((file,))
            return
        copy.begin(file, sums)
        if oid in self._open:
            self._drop(oid)
        self._open[oid] = state, copy, link
        if sum(len(copies._open) for copies in _in_use) > self._most:
            largest = max(_in_use, key=lambda copies: len(copies._open))
            largest._drop(next(iter(largest._open)))

    async def run(self) -> None:
        """Close files that are of no use any more or were removed, until cancelled."""
        while True:
            await sleep_about(LOOK_EVERY_S)
            unused = [
                oid for oid, (state, copy, _) in self._open.items() if state.local is not copy
            ]
            _close([self._forget(oid) for oid in unused])
            if self._open:
                await self._close_removed()

    async def _close_removed(self) -> None:
        files = {oid: copy.file for oid, (_, copy, _) in self._open.items() if copy.file}
        removed = await trio.to_thread.run_sync(
            lambda: [oid for oid, file in files.items() if file.is_removed()],
            abandon_on_cancel=True,
            limiter=self._opening,
        )
        still_open = [oid for oid in removed if oid in self._open]
        _close([self._forget(oid) for oid in still_open if self._open[oid][1].file is files[oid]])

    def end(self) -> None:
        """Close all."""
        self._is_over = True
        _in_use.discard(self)
        self._router.on_lost.remove(self._close_all_of)
        self._close_all_of(None)


_in_use: WeakSet[LocalCopies] = WeakSet()
"""The instances of all VDIs that this process holds: they share `MOST_OPEN`."""


async def _open(path: str, limiter: trio.CapacityLimiter) -> CachedFile:
    """Open a file in a thread; if this is cancelled, close it whenever it opens. Raises OSError."""
    opened: Future[CachedFile] = Future()
    try:
        await trio.to_thread.run_sync(
            lambda: opened.set_result(CachedFile(path)), abandon_on_cancel=True, limiter=limiter
        )
    except trio.Cancelled:
        opened.add_done_callback(lambda _: _close((opened.result(),)))
        raise
    return opened.result()


def _close(files: Sequence[CachedFile]) -> None:
    """Close files in a thread: whoever closes a removed one last frees its space."""

    def close() -> None:
        for file in files:
            file.close()

    if files:
        threading.Thread(target=close, daemon=True).start()
