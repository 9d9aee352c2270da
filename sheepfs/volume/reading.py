"""Reading a byte range through a map, of an open VDI or of an open snapshot.

Always holds:
- Reads are plain callbacks; a task is started only for what must wait (a map page, an object
  whose replicas are not known to be equal, a member that cannot answer).
- A read that meets a loss of unflushed writes waits, then returns what is left. An error would be
  transient, and the reader may not be prepared for that.
- A hole is zeros because the map says so (I3); so is an object that is being created.
"""

from __future__ import annotations

import errno
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Container
from contextlib import AbstractContextManager
from functools import partial
from time import monotonic_ns
from typing import Any

import trio

from sheepfs.core.backend import ReadDone, Reads, ReadsDone
from sheepfs.core.errors import LostWritesError, ObjectNotFoundError
from sheepfs.core.geometry import (
    CLASS_BITS,
    MAP_ENTRIES_PER_BLOCK,
    MAX_LAYER,
    MAX_OBJECTS,
    OBJECT_SIZE,
    data_object,
    split,
)
from sheepfs.core.wire import Buffer
from sheepfs.kernels.local_blocks import Ranges, Served
from sheepfs.kernels.mount_lane import MapLease, ObjectLease
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.replication.stalls import StallWatch
from sheepfs.runtime import poller
from sheepfs.runtime.buffers import LARGE_BYTES, zeros
from sheepfs.runtime.callbacks import Completed, in_task
from sheepfs.volume.holes import seek
from sheepfs.volume.vdimap import VdiMap

log = logging.getLogger(__name__)

STREAMS = 8
"""So many interleaved sequential readers are recognized."""
STREAM_BYTES = OBJECT_SIZE
"""After so many bytes in sequence, the next `OBJECTS_AHEAD` objects are read ahead."""
OBJECTS_AHEAD = 2
DIRECT_DEPTH = 3
"""So many large reads in flight keep a drive busy without readahead. They then bypass the page
cache, because filling it costs ten times as much processor time as a direct read."""
DIRECT_READS = 16
"""That holds for so many further large reads, since a program's depth varies."""


class MapReader:
    """Reads what a map names.

    Attributes:
        map: the map.
        objects: reads the objects.
    """

    def __init__(
        self, name: str, nursery: trio.Nursery, vdi_map: VdiMap, objects: ObjectReader
    ) -> None:
        self._name = name
        self._nursery = nursery
        self._stream_end = -1
        """Where the last sequential read ended."""
        self._ahead_at = 0
        """When sequential reads reach this offset, the next object is read ahead."""
        self._fetched = 0
        """Index of the last object that was read ahead."""
        self._ends: deque[int] = deque(maxlen=STREAMS)
        """Where the latest reads ended."""
        self._large_reads = 0
        """Those in flight."""
        self._direct_reads = 0
        """What is left of `DIRECT_READS`."""
        self.use(vdi_map, objects)

    def use(self, vdi_map: VdiMap, objects: ObjectReader) -> None:
        """Switch to another map, for pending reads too."""
        self.map = vdi_map
        self.objects = objects
        self._watch = StallWatch(objects.vdi, objects)

    @property
    def stalled(self) -> str:
        """Why reads are stalled, or an empty string. Must be polled to detect a stall.

        A holder watches more than its reads (`Replicator.stalled`).
        """
        return self._watch.look()

    def waiting(self, why: str) -> AbstractContextManager[None]:
        """Count the block as a pending read that has not reached the objects yet (I12)."""
        return self._watch.waiting(f"a read waits: {why}")

    def read(self, offset: int, length: int, done: ReadDone) -> None:
        """Read a range that does not pass the end; buffers are valid during `done` only."""
        index, within = divmod(offset, OBJECT_SIZE)
        is_stream = self._note_read(offset, length)
        if within + length <= OBJECT_SIZE:
            self._read_piece(index, within, length, done, is_stream)
            return
        pieces = list(split(offset, length))
        parts: list[Buffer] = [b""] * len(pieces)
        left = len(pieces)
        failed = 0

        def part_done(i: int, code: int, buffers: Any) -> None:
            nonlocal left, failed
            parts[i] = b"".join(buffers)
            failed = failed or code
            left -= 1
            if not left:
                done(failed, () if failed else parts)

        for i, (index, within, size) in enumerate(pieces):
            self._read_piece(index, within, size, partial(part_done, i), is_stream)

    def read_many(
        self, reads: Reads, size: int, unstored: Container[int], answer: ReadsDone
    ) -> None:
        """Begin the reads that lie in one known object, and give the others back for `read`.

        Args:
            unstored: the indexes of objects whose first write is only in the cache.
        """
        objects, pages, creating = self.objects, self.map.pages, self.map.creating
        scattered: Ranges = {}
        sequential: Ranges = {}
        large: Ranges = {}
        holes: Served = {}
        left = []
        for key, (offset, length) in reads.items():
            index, within = divmod(offset, OBJECT_SIZE)
            page = pages.get(index // MAP_ENTRIES_PER_BLOCK)
            if (
                page is None or index in unstored or index in creating
                or offset + length > size or not 0 < length <= OBJECT_SIZE - within
            ):  # fmt: skip
                left.append(key)
            elif layer := page[index % MAP_ENTRIES_PER_BLOCK]:
                is_wide = layer > MAX_LAYER or layer & CLASS_BITS == CLASS_BITS
                oid = data_object(layer, index) if is_wide else layer * MAX_OBJECTS + index
                if length >= LARGE_BYTES:
                    ranges = large
                else:
                    ranges = sequential if self._note_read(offset, length) else scattered
                ranges[key] = oid, within, length
            elif objects.token:
                left.append(key)  # Only a node can tell that nobody has attached and filled it.
            else:
                self._note_read(offset, length)
                holes[key] = zeros(length)
        if scattered:
            objects.read_many(scattered, answer)
        if sequential:
            objects.read_many(sequential, answer, is_stream=True)
        if large:
            self._read_large(reads, large, answer)
        if holes or left:
            answer(holes, left)

    def _read_large(self, reads: Reads, ranges: Ranges, answer: ReadsDone) -> None:
        def forget(count: int) -> None:
            self._large_reads -= count

        def ended(served: Served, left: Collection[int]) -> None:
            # Reads that arrive together count as in flight together, even if each ends at once.
            if loop := poller.current():
                loop.call_soon(partial(forget, len(served) + len(left)))
            else:
                forget(len(served) + len(left))
            answer(served, left)

        self._large_reads += len(ranges)
        for key, wanted in ranges.items():
            offset, length = reads[key]
            if self._large_reads >= DIRECT_DEPTH:
                self._direct_reads = DIRECT_READS
            if not self._direct_reads:
                is_stream = self._note_read(offset, length)
                self.objects.read_many({key: wanted}, ended, is_stream=is_stream)
                continue
            self._direct_reads -= 1
            self.objects.read_directly(key, wanted, ended)
            # Such reads arrive out of order, so each that enters an object counts as a stream.
            if offset % OBJECT_SIZE < length:
                self._prepare(offset // OBJECT_SIZE + OBJECTS_AHEAD, self.objects.show_ahead)

    def lease(
        self, until: float, size: int, unstored: Container[int]
    ) -> tuple[MapLease, ObjectLease] | None:
        """Let one run of the read lane do what `read_many` does, up to trio's time `until`."""
        # The lane's clock is read first, so that a pause between the two shortens the lease.
        until_ns = monotonic_ns() + int(max(until - trio.current_time(), -1) * 1e9)
        if (objects := self.objects.lease()) is None:
            return None
        pages, creating, ends = self.map.pages, self.map.creating, self._ends
        return MapLease(until_ns, size, pages, creating, unstored, self._stream_end, ends), objects

    def _note_read(self, offset: int, length: int) -> bool:
        """Return whether a read continues an earlier one, and read ahead for a long stream."""
        is_stream = offset == self._stream_end or offset in self._ends
        self._ends.append(offset + length)
        if not is_stream:
            return False
        if offset != self._stream_end:
            self._ahead_at = offset + STREAM_BYTES
        elif offset >= self._ahead_at:
            index = offset // OBJECT_SIZE
            if self._fetched not in range(index, index + OBJECTS_AHEAD):
                self._fetched = index
            self._ahead_at = (index + 1) * OBJECT_SIZE
            while self._fetched < index + OBJECTS_AHEAD:
                self._fetched += 1
                self._prepare(self._fetched, self.objects.read_ahead)
        self._stream_end = offset + length
        return True

    def _prepare(self, index: int, ask: Callable[[int], None]) -> None:
        """Announce a stream to the node of a later object, which cannot see it coming."""
        layer = self.map.get(index)
        if layer and index not in self.map.creating:
            ask(data_object(layer, index))

    def _read_piece(
        self, index: int, within: int, length: int, done: ReadDone, is_stream: bool = False
    ) -> None:
        vdi_map, objects = self.map, self.objects
        holder = objects.holder
        if holder is not None and holder.unflushed.is_losing:
            self._read_after(self.repaired, index, within, length, done, is_stream)
            return
        layer = vdi_map.get(index)
        if layer == 0 or index in vdi_map.creating:
            if holder is not None and holder.fenced:
                done(errno.EIO, ())
            else:
                done(0, (zeros(length),))
        elif layer is None:
            self._read_after(partial(vdi_map.load, index), index, within, length, done, is_stream)
        else:

            def answer(served: Served, left: Collection[int]) -> None:
                if served:
                    done(0, (served[0],))
                elif left:
                    fetch = partial(self._fetch, objects, layer, index, within, length, done)
                    in_task(self._nursery, self._name, fetch, failed(done))

            ranges = {0: (data_object(layer, index), within, length)}
            objects.read_many(ranges, answer, is_stream=is_stream)

    def _read_after(
        self,
        wait: Callable[[], Awaitable[None]],
        index: int,
        within: int,
        length: int,
        done: ReadDone,
        is_stream: bool,
    ) -> None:
        async def read() -> None:
            await wait()
            self._read_piece(index, within, length, done, is_stream)

        in_task(self._nursery, self._name, read, failed(done))

    async def _fetch(
        self, objects: ObjectReader, layer: int, index: int, within: int, length: int,
        done: ReadDone,
    ) -> None:  # fmt: skip
        """Try all members; if the object is lost or discarded meanwhile, read what is left."""
        oid = data_object(layer, index)
        # Twice: a discarded object may have been made again since a member missed it.
        for is_last in (False, True):
            try:
                done(0, (await objects.fetch(oid, within, length, may_be_lost=True),))
                return
            except LostWritesError as error:
                log.info("%s: %s", self._name, error)
                break
            except ObjectNotFoundError:
                if self.map.get(index) not in (layer, None) or index in self.map.creating:
                    break
                if is_last:
                    raise
        self._read_piece(index, within, length, done)

    async def repaired(self) -> None:
        """If writes were lost, wait until the map names only what is left."""
        while (holder := self.objects.holder) is not None and holder.unflushed.is_losing:
            await holder.unflushed.turned.wait()

    async def seek(self, offset: int, size: int, *, data: bool) -> int | None:
        """Return the first offset in [`offset`, `size`) that may hold data, or that is a hole.

        None if there is none. Raises SheepError.
        """
        await self.repaired()
        return await seek(self.map, self.objects.extents, size, offset, data=data)


def failed(done: ReadDone) -> Completed:
    """Return a callback that ends a read with an errno."""
    return lambda code: done(code, ())
