"""Reading the edges of a batch of misaligned writes together, before the batch is applied.

storaged/store/segments/edges.py says what an edge is, and uses the blocks that are read here.

Always holds:
- These reads only save time. An edge that cannot be read is left out, and its write finds out why.
- The blocks are pinned while they are read (S5), so none holds the data of another object.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial

import trio

from sheepfs import kernels, poller
from sheepfs.core.checksums import BLOCK_SLICES
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import READS_ROW
from sheepfs.kernels import block_reads
from sheepfs.kernels.block_reads import MOST_ROWS, ROW, read_blocks
from storaged.replica.local import Local
from storaged.store.disk import FileDisk, prefetcher
from storaged.store.fast_path import Edge, LoadedEdges

_Ring = kernels.pick(block_reads.Ring)
_DUMMY_GROUP = 0, 0
"""Stands in for each edge's (pool, group), so that `place_finder` accepts all of them. No client
gets these blocks, and the writes pass the gate later."""


@dataclass(slots=True)
class _Batch:
    """The reads for one batch of writes."""

    loaded: LoadedEdges
    done: Callable[[], None]
    waiting_parts: int = 0


@dataclass(slots=True)
class _Part:
    """Up to `MOST_ROWS` edges of a batch, with the rows and the buffer for `block_reads`."""

    batch: _Batch
    edges: Sequence[Edge]
    places: bytes
    data: bytearray
    good: int = 0
    """A mask of the edges that have been read and verified."""
    unpin: Callable[[], None] | None = None
    """Set if it has had to wait for the drive."""

    def deliver(self) -> None:
        """Add the good edges to the batch's result."""
        view, loaded = memoryview(self.data), self.batch.loaded
        for i, edge in enumerate(self.edges):
            if self.good >> i & 1:
                loaded[edge] = view[BLOCK_SLICES[i]]


class EdgeReads:
    """Reads through io_uring. Where that is absent or full, uncached edges take a thread."""

    def __init__(self, local: Local, nursery: trio.Nursery) -> None:
        self._fast = local.store.fast
        self._disk = local.directory.disk
        self._work = local.disk
        self._nursery = nursery

    def load(self, edges: Sequence[Edge], done: Callable[[], None]) -> LoadedEdges:
        """Start to read edges. The result is complete when `done` is called, now or later."""
        batch, ring = _Batch({}, done), self._ring
        find_places = self._fast.place_finder((_DUMMY_GROUP,))
        for first in range(0, len(edges), MOST_ROWS):
            some = edges[first : first + MOST_ROWS]
            rows = [READS_ROW.pack(oid, *_DUMMY_GROUP, block * BLOCK_SIZE) for oid, block in some]
            places, skipped = find_places(b"".join(rows))
            self._start(_Part(batch, some, places, bytearray(len(some) * BLOCK_SIZE)), skipped)
        if batch.waiting_parts:
            self._fast.edges.note_miss()
        else:
            done()
        if ring:
            self._collect(ring)
        return batch.loaded

    @cached_property
    def _ring(self) -> block_reads.Ring | None:
        """Made at the first use, because most nodes never get such writes."""
        if isinstance(self._disk, FileDisk) and poller.current():
            with suppress(OSError, RuntimeError):  # There is no io_uring, or the daemon is ending.
                ring = _Ring()
                collect = partial(self._collect, ring)
                self._nursery.start_soon(poller.while_readable, ring.fileno(), collect)
                return ring
        return None

    def _start(self, part: _Part, skipped: int) -> None:
        """Read a part. `skipped` is a mask of the edges that lie in no file."""
        cached = self._ring.start(part.places, part.data, part) if self._ring else None
        is_in_ring = cached is not None
        if cached is None:
            cached = read_blocks(self._disk.pread_nowait, part.places, part.data)
        part.good = cached
        if (cached | skipped).bit_count() == len(part.edges):
            part.deliver()
            return
        part.batch.waiting_parts += 1
        part.unpin = self._fast.pin()
        if is_in_ring:
            self._work.begin_read()
        else:
            self._work.start_read(partial(self._read_blocking, part), lambda _: self._finish(part))

    def _read_blocking(self, part: _Part) -> None:
        def read_into(fd: int, block: bytearray, offset: int) -> int:
            block[:] = self._disk.pread(fd, BLOCK_SIZE, offset)
            return len(block)

        prefetch = prefetcher(self._disk)
        with suppress(OSError):
            for fd, offset, _ in ROW.iter_unpack(part.places):
                if fd >= 0:
                    prefetch(fd, BLOCK_SIZE, offset)
        part.good = read_blocks(read_into, part.places, part.data)

    def _collect(self, ring: block_reads.Ring) -> bool:
        for part, good in ring.collect():
            if part.unpin:  # Otherwise all of it was cached, and `_start` has delivered it.
                part.good = good
                self._work.end_read()
                self._finish(part)
        return True

    def _finish(self, part: _Part) -> None:
        assert part.unpin, "only a part that has waited ends here"
        part.deliver()
        part.unpin()
        part.batch.waiting_parts -= 1
        if not part.batch.waiting_parts:
            part.batch.done()
