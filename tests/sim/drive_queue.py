"""The time that a simulated drive takes. What it stores is the business of `FaultyDisk`.

Always holds:
- A drive has one queue, and serves it in order.
- A write costs nothing until its file is synced. A sync costs a request for each dirty extent.
- A read is free if its blocks were read or written since their file last left the page cache.
- One call has at most `DEPTH` requests in the queue, as in Linux. So other work waits behind a
  full queue, but not for the whole of a long sync.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import NamedTuple

import trio

from fakes.faulty_disk import BLOCK
from storaged.store.disk import Activity
from storaged.store.segments.files import extents

DEPTH = 128
LARGEST_REQUEST = 512 << 10


class Rate(NamedTuple):
    """A drive's two limits."""

    requests_per_s: float
    bytes_per_s: float

    def time_s(self, size_bytes: int) -> float:
        """Return how long one request takes."""
        return max(1 / self.requests_per_s, size_bytes / self.bytes_per_s)


class Batch(NamedTuple):
    """Requests that enter the queue together, and the time that each takes."""

    is_read: bool
    times_s: list[float]


def _blocks(offset: int, length: int) -> range:
    return range(offset // BLOCK, -(-(offset + length) // BLOCK))


class DriveQueue:
    """Turns the calls to a disk into requests, and has threads wait for them.

    Attributes:
        rate: None: the drive takes no time, and nothing is counted.
        on_request: called when there is something to `take`.
    """

    def __init__(self) -> None:
        self.rate: Rate | None = None
        self.on_request: Callable[[], None] = lambda: None
        self._cached: defaultdict[str, set[int]] = defaultdict(set)
        self._dirty: defaultdict[str, set[int]] = defaultdict(set)
        """Path -> its blocks that are written but not synced."""
        self._made: list[Batch] = []
        self._idle_at = 0.0
        self._served: list[tuple[float, bool]] = []
        """When each queued request ends, and whether it reads, until `activity` has counted it."""
        self._reads = self._writes = 0
        self._submitted_s = 0.0

    def write(self, path: str, offset: int, length: int) -> None:
        """Note a buffered write."""
        self._dirty[path].update(_blocks(offset, length))
        self._cached[path].update(_blocks(offset, length))

    def read(self, path: str, offset: int, length: int) -> None:
        """Read the blocks that are not cached."""
        if self.rate and (missing := set(_blocks(offset, length)) - self._cached[path]):
            self._cached[path] |= missing
            self.request(((end - start) * BLOCK for start, end in extents(missing)), is_read=True)

    def drop_cache(self, path: str) -> None:
        """Have the next reads of a file go to the drive."""
        self._cached.pop(path, None)

    def sync(self, path: str | None = None) -> None:
        """Write back one file, or all."""
        files = [self._dirty.pop(each, ()) for each in ([*self._dirty] if path is None else [path])]
        self.request((end - start) * BLOCK for dirty in files for start, end in extents(dirty))

    def request(self, sizes: Iterable[int], *, is_read: bool = False) -> None:
        """Make the requests of one call, for extents of so many bytes."""
        if self.rate:
            times_s = [
                self.rate.time_s(min(LARGEST_REQUEST, size - done))
                for size in sizes
                for done in range(0, size, LARGEST_REQUEST)
            ]
            starts = range(0, len(times_s), DEPTH)
            self._made += [Batch(is_read, times_s[at : at + DEPTH]) for at in starts]
            self.on_request()

    def take(self) -> list[Batch]:
        """Return the requests that were made since the last call."""
        made, self._made = self._made, []
        return made

    def submit(self, batch: Batch) -> float:
        """Queue requests, and return when the last one ends."""
        self._idle_at = max(self._idle_at, trio.current_time())
        for time_s in batch.times_s:
            self._idle_at += time_s
            self._submitted_s += time_s
            self._served.append((self._idle_at, batch.is_read))
        return self._idle_at

    def activity(self) -> Activity:
        """Count the requests that have ended, so that a busy drive does not seem to hang."""
        now = trio.current_time()
        ended = [is_read for at, is_read in self._served if at <= now]
        del self._served[: len(ended)]
        self._reads += ended.count(True)
        self._writes += ended.count(False)
        busy_s = self._submitted_s - max(0.0, self._idle_at - now)
        return Activity(self._reads, self._writes, round(1000 * busy_s))
