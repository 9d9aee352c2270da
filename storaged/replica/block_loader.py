"""Reading single blocks of the store's files together, for requests that are going to need them.

Always holds:
- Only blocks that fit their checksums are returned (I11). Damage is not judged here.
- The blocks are pinned while they are read (S5), so none holds the data of another object.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import TypeAlias

import trio

from sheepfs import kernels
from sheepfs.core.checksums import BLOCK_SLICES
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.kernels import block_reads
from sheepfs.kernels.block_reads import MOST_ROWS, ROW, read_blocks
from sheepfs.runtime import poller
from storaged.replica.local import Local
from storaged.store.disk import FileDisk, prefetcher

Done: TypeAlias = Callable[[dict[int, memoryview], bool], None]
"""Gets the good blocks by the numbers of their rows, and whether any had to wait for the drive."""
_Ring = kernels.pick(block_reads.Ring)


@dataclass(slots=True)
class _Batch:
    """The reads of one call."""

    done: Done
    blocks: dict[int, memoryview] = field(default_factory=dict)
    waiting_parts: int = 0


@dataclass(slots=True)
class _Part:
    """Up to `MOST_ROWS` blocks of a batch, with the rows and the buffer for `block_reads`."""

    batch: _Batch
    first: int
    places: bytes
    data: bytearray
    good: int = 0
    """A mask of the blocks that have been read and verified."""
    unpin: Callable[[], None] | None = None
    """Set if it has had to wait for the drive."""

    def deliver(self) -> None:
        """Add the good blocks to the batch's result."""
        view, blocks = memoryview(self.data), self.batch.blocks
        for i in range(self.good.bit_length()):
            if self.good >> i & 1:
                blocks[self.first + i] = view[BLOCK_SLICES[i]]


class BlockLoader:
    """Reads through io_uring. Where that is absent or full, uncached blocks take a thread."""

    def __init__(self, local: Local, nursery: trio.Nursery) -> None:
        self._fast = local.store.fast
        self._disk = local.directory.disk
        self._work = local.disk
        self._nursery = nursery
        self._is_collecting = False

    def load(self, places: bytes, done: Done) -> None:
        """Read rows of `block_reads` that were found in this step; call `done` now or later."""
        batch, ring = _Batch(done), self._ring
        for first in range(0, len(places) // ROW.size, MOST_ROWS):
            some = places[first * ROW.size : (first + MOST_ROWS) * ROW.size]
            self._start(_Part(batch, first, some, bytearray(len(some) // ROW.size * BLOCK_SIZE)))
        if not batch.waiting_parts:
            done(batch.blocks, False)
        # A batch that ends may start another. `_collect` loops, so that such calls do not nest.
        if ring and not self._is_collecting:
            self._collect(ring)

    @cached_property
    def _ring(self) -> block_reads.Ring | None:
        """Made at the first use, because a small node may never need it."""
        if isinstance(self._disk, FileDisk) and poller.current():
            with suppress(OSError, RuntimeError):  # There is no io_uring, or the daemon is ending.
                ring = _Ring()
                collect = partial(self._collect, ring)
                self._nursery.start_soon(poller.while_readable, ring.fileno(), collect)
                return ring
        return None

    def _start(self, part: _Part) -> None:
        cached = self._ring.start(part.places, part.data, part) if self._ring else None
        is_in_ring = cached is not None
        if cached is None:
            cached = read_blocks(self._disk.pread_nowait, part.places, part.data)
        part.good = cached
        if cached.bit_count() == sum([fd >= 0 for fd, _, _ in ROW.iter_unpack(part.places)]):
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
        self._is_collecting = True
        try:
            while ended := ring.collect():
                for part, good in ended:
                    if part.unpin:  # Otherwise all of it was cached, and `_start` has delivered it.
                        part.good = good
                        self._work.end_read()
                        self._finish(part)
        finally:
            self._is_collecting = False
        return True

    def _finish(self, part: _Part) -> None:
        assert part.unpin, "only a part that has waited ends here"
        part.deliver()
        part.unpin()
        part.batch.waiting_parts -= 1
        # A daemon that is ending has closed its connections, and closes its files next.
        if not (part.batch.waiting_parts or self._work.is_finishing):
            part.batch.done(part.batch.blocks, True)
