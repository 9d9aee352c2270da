"""The store's operations for clients' requests, which come by the ten thousand each second.

A trio task costs more than such a request, so these operations take batches and answer through
callbacks. Where possible they are bound methods of the segment store, so that the door adds no
Python call. All other code uses the methods of `Store`.

Always holds: a callback is called once, in the event loop, perhaps before the operation returns.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeAlias

from sheepfs.core.errors import CorruptError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer
from storaged.store.directory import Directory
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.segments.cache import Missing as Missing
from storaged.store.segments.cache import RecentMisses as RecentMisses
from storaged.store.segments.edges import Edge as Edge
from storaged.store.segments.edges import Edges as Edges
from storaged.store.segments.edges import LoadedEdges as LoadedEdges
from storaged.store.segments.lending import Lender as Lender
from storaged.store.segments.store import SegmentStore
from storaged.store.streams import Streams

Range: TypeAlias = tuple[int, int, int]
"""An object's id, and an offset and a length in bytes."""
Results: TypeAlias = Callable[[Sequence[Buffer | SheepError]], None]


class Located(NamedTuple):
    """Single blocks, by their rows in a request. A row that is in none of these needs `fetch`.

    Attributes:
        places: where sheepfs.kernels.block_reads finds a block in the files.
        known: the data of blocks that need no file.
        packs: pack and checksum of packed blocks.
    """

    places: dict[int, bytes]
    known: dict[int, bytes]
    packs: dict[int, tuple[int, int]]


class View(Protocol):
    """Shared memory that tells mounts on this host where blocks lie in the store's files."""

    address: dict[str, object]

    def show(self, epoch: int, ranges: Collection[Range]) -> list[int]: ...
    def clear(self) -> None: ...


class FastPath:
    """`Store.fast`."""

    def __init__(
        self, directory: Directory, segments: SegmentStore, catalog: ObjectCatalog
    ) -> None:
        self._health = directory.health
        self._space = directory.space
        self._segments = segments
        self._catalog = catalog
        self._streams = Streams()

        self.write: Callable[[Sequence[Any]], int] = (
            self._write_with_room if self._space.copies_on_write else segments.now.write
        )
        """Apply tuples with the fields of `rows.Write` until one needs `Store.write`; return how
        many were applied."""
        self.edges: Edges = segments.now.edges
        """Takes the blocks that a batch of writes covers only in part, if they were read ahead."""
        self.cold_pages = segments.cold_pages
        """Names the pages that a batch of writes lacks, and takes them once they are read."""
        self.write_misses = segments.write_misses
        """Says whether it pays to read pages and edges ahead of the next writes."""
        self.has_room: Callable[[], bool] = partial(getattr, self._space, "has_room")
        """Return whether a mount may acknowledge a write before this node has it."""
        self.write_delay_s = segments.write_delay_s
        """Return how long a disk should pause after some writes, so that the drive keeps up."""
        self.when_stored = segments.when_stored
        """Call back when earlier writes no longer queue for the drive. This is no flush."""
        self.after_queue = segments.now.after_queue
        """Call back when the writes that have raised NotReadyError so far have been retried."""
        self.commit = segments.commit
        """Call back when the earlier changes of some layers are durable."""
        self.append = segments.append
        """Start one write to the log for all commits that were told not to start their own."""
        self.lender = None if self._space.copies_on_write else segments.lender
        """Lets the commit lane accept and log writes. None: this store has no direct appends."""
        self.is_flushing = segments.is_flushing
        """Return whether flushes have to wait for the drive at this moment."""
        self.place_finder = segments.place_finder
        """Return what finds the usual blocks of READS; `locate` sees to the rows that it skips."""
        self.read_directly = segments.read_directly
        """Reply with a large range, read past the page cache. Any other reply needs `fetch`."""
        self.breaks_in = segments.breaks_in
        """Return how many more requests than one the drive needs to read a range."""
        self.pin = segments.pin
        """Keep the blocks that `locate` has just found in place, until the result is called."""
        self.awaits_reads = segments.awaits_reads
        """Return whether write-back or a checkpoint waits for pinned blocks."""
        self.open_view: Callable[[], View] = segments.open_view
        """Return what lets mounts on this host read without the daemon. Raises OSError."""

    def cached(self, oid: int, offset: int, length: int) -> Buffer | None:
        """Return a range if it is in memory and good. Raises ObjectNotFoundError, DiskError."""
        if self._health.failed is not None:
            self._health.check()
        self._catalog.require(oid)
        return self._segments.read_now((oid, offset, length)) if length else b""

    def locate(self, wanted: Mapping[int, tuple[int, int]]) -> Located:
        """Find the block at each row's (oid, offset), so that the caller can read it directly."""
        return Located(*self._segments.locate({} if self._health.failed else wanted))

    def fetch(self, ranges: Sequence[Range], hints: Sequence[Range], reply: Results) -> None:
        """Read ranges in one thread, and reply with the data or the error of each.

        Each range has a hint that includes it, and says how far the drive should read ahead.
        """
        refused: dict[int, SheepError] = {}
        ahead = []
        for (_, _, wanted_bytes), (oid, offset, length) in zip(ranges, hints, strict=True):
            try:
                self._health.check()
                self._catalog.require(oid)
            except SheepError as error:
                refused[oid] = error
            first, end = offset // BLOCK_SIZE, -(-(offset + length) // BLOCK_SIZE)
            length = self._streams.ahead(oid, first, end) * BLOCK_SIZE - offset
            if length >= wanted_bytes + BLOCK_SIZE:
                ahead.append((oid, offset, length))

        def answer(found: list[bytes | SheepError] | SheepError) -> None:
            results = found if isinstance(found, list) else [found] * len(ranges)
            for n, (oid, _, _) in enumerate(ranges):
                if oid in refused:
                    results[n] = refused[oid]
                elif type(results[n]) is CorruptError:
                    self._catalog.set_damaged(oid, True)
            reply(results)

        self._segments.read(ranges, answer, ahead=ahead)

    def _write_with_room(self, writes: Sequence[Any]) -> int:
        """On a copy-on-write file system, even an overwrite takes new room."""
        has_room = self._space.take_for_batch(sum(len(row[2]) for row in writes))
        return self._segments.now.write(writes) if has_room else 0
