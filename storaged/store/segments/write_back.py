"""Writing logged data to its place, as fast as the drive takes it.

The log is sequential, so it accepts random writes far faster than a slow drive can put them in
place. This module measures the drive, feeds it in slices, and tells how much to slow writers down.

Always holds:
- Data goes in place only when its append is confirmed (S1), and earlier reads have ended.
- The page cache holds about one slice of dirty data at most. So no sync takes long, whoever asks.
- Its syncs only pace the drive. Durability rests on the log and on checkpoints.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import accumulate, pairwise
from math import sqrt
from typing import NamedTuple

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Task

BLOCKS_PER_REQUEST = 32
"""Work for the drive is counted in requests: one for each extent, and one for so many blocks."""
THROTTLE_FROM_S = 0.25
"""Writers are slowed down once the drive needs this long for what is waiting."""
LONGEST_DELAY_S = 4.0
_DUE_S = 0.1
"""Data is put in place once the drive needs this long for it, however few bytes that are."""
_SLICES_PER_BACKLOG = 32
"""Short slices grow with the backlog, or a drive with slow syncs would get little else done."""
_PAGES_SLICE_S = 0.1
_LEAST_SLICE = 8
_LEAST_SAMPLE = 64
"""Fewer requests say little about a drive's steady rate: cloud volumes allow short bursts."""
_OLDEST_S = 5.0
"""Dirty data is synced before the kernel writes it unasked, which would make a drive look fast."""
_FIRST_GUESS_S = 0.002
_FASTEST_S = 1e-6


class _Append(NamedTuple):
    end: int
    blocks: dict[int, bytes]
    requests: float


def requests_for(addresses: Collection[int]) -> float:
    """Return what writing these blocks costs the drive."""
    extents = len([address for address in addresses if address - 1 not in addresses])
    return extents + len(addresses) / BLOCKS_PER_REQUEST


def slices(
    blocks: Mapping[int, bytes], most_requests: Callable[[], float]
) -> Iterator[tuple[Mapping[int, bytes], float]]:
    """Cut blocks into parts in the order of their addresses; yield each with its requests."""
    if (requests := requests_for(blocks)) <= most_requests():
        yield blocks, requests
        return
    addresses, start = sorted(blocks), 0
    costs = [(b != a + 1) + 1 / BLOCKS_PER_REQUEST for a, b in pairwise([-2, *addresses])]
    totals = list(accumulate(costs, initial=0.0))
    while start < len(addresses):
        end = min(len(addresses), bisect_right(totals, totals[start] + most_requests(), start + 1))
        yield {at: blocks[at] for at in addresses[start:end]}, totals[end] - totals[start]
        start = end


class WriteBack:
    """The data of sealed appends, until it is on the drive.

    Args:
        after_flushes: waits for the flushes that are pending, which then find the drive idle.

    Attributes:
        request_s: how long the drive takes for one request, as measured.
        backlog: the requests that wait in memory.
        written: the requests that went in place since the start.
    """

    def __init__(self, state: State, after_flushes: Callable[[], Task[None]]) -> None:
        self._after_flushes = after_flushes
        self._state = state
        self.request_s = _FIRST_GUESS_S
        self.backlog = self.written = 0.0
        self._appends: deque[_Append] = deque()
        self._dirty: set[int] = set()
        """Blocks in the page cache that were written since the last sync."""
        self._dirty_files: set[int] = set()
        self._dirty_requests = 0.0
        self._dirty_since = 0.0

    def add(self, end: int, blocks: dict[int, bytes]) -> None:
        """Queue the data of the append that ends at this position of the log."""
        requests = requests_for(blocks) if len(blocks) > 1 else 1
        self._appends.append(_Append(end, blocks, requests))
        self.backlog += requests

    @property
    def is_due(self) -> bool:
        """Whether enough waits to keep the drive busy for a while."""
        return self.backlog * self.request_s >= _DUE_S

    def delay_s(self, writes: int, size_bytes: int, backlog_s: float) -> float:
        """Return how long a disk should pause after these writes.

        The pause is their time on the drive, times a factor that grows with the backlog: 1 at half
        a second, 9 at one second. So the backlog settles where the factor equals the number of
        busy writers, and a disk that writes little hardly pauses.
        """
        factor = (backlog_s / THROTTLE_FROM_S - 1) ** 2
        requests = writes + size_bytes / (BLOCKS_PER_REQUEST * BLOCK_SIZE)
        return min(factor * requests * self.request_s, backlog_s, LONGEST_DELAY_S)

    def place(
        self,
        end: int,
        write: Callable[[Mapping[int, bytes]], set[int]],
        forget: Callable[[Mapping[int, bytes], int], None],
    ) -> Task[None]:
        """Put the data of all appends up to `end` in place.

        Args:
            write: writes blocks in a thread, and returns the segments that it changed.
            forget: gets the blocks that need no memory any more, and their number.
        """
        state, count, queued = self._state, 0, 0.0
        blocks: dict[int, bytes] = {}
        while self._appends and self._appends[0].end <= end:
            append = self._appends.popleft()
            blocks |= append.blocks
            count += len(append.blocks)
            queued += append.requests
        forget({}, count - len(blocks))  # Later appends have replaced so many.
        if blocks:
            yield from state.tasks.after_reads()
        # Counting costs time. If little was replaced, the appends' own counts are close enough.
        fits = count - len(blocks) <= count // 16 and queued <= self._room()
        for part, requests in [(blocks, queued)] if fits else slices(blocks, self._room):
            changed = yield from state.tasks.write(write, part)
            state.unsynced |= changed
            forget(part, len(part))
            self.backlog -= requests
            queued -= requests
            self.written += requests
            if part:
                yield from self._note_dirty(part, changed, requests)
        self.backlog -= queued

    def write_pages(self, pages: Mapping[int, bytes]) -> set[int]:
        """Like `Files.write`, but in slices, for a checkpoint's thread."""
        files, unsynced = self._state.files, set[int]()
        for part, _ in slices(pages, lambda: max(_LEAST_SLICE, _PAGES_SLICE_S / self.request_s)):
            files.sync(unsynced)
            unsynced = files.write(part)
        return unsynced

    def _room(self) -> float:
        """Return how many more requests fit in the current slice."""
        most = self._state.tasks.pacing.slice_s() / self.request_s
        return max(most, self.backlog / _SLICES_PER_BACKLOG, _LEAST_SLICE) - self._dirty_requests

    def _note_dirty(self, blocks: Collection[int], files: set[int], requests: float) -> Task[None]:
        """Add blocks to the current slice, and sync it if it is complete."""
        now = self._state.tasks.pacing.now()
        if not self._dirty:
            self._dirty_since = now
        self._dirty.update(blocks)
        self._dirty_files |= files
        self._dirty_requests += requests
        is_complete = now >= self._dirty_since + _OLDEST_S
        if self._room() <= 0:
            # Count anew: blocks may have been written twice, or next to earlier ones.
            self._dirty_requests = requests_for(self._dirty)
            is_complete |= self._room() < self._dirty_requests / 4
        if is_complete:
            yield from self._after_flushes()
            yield from self.sync()

    def sync(self) -> Task[None]:
        """Sync the current slice, and measure the drive by that."""
        state, pacing = self._state, self._state.tasks.pacing
        requests, files = requests_for(self._dirty), self._dirty_files
        self._dirty, self._dirty_files, self._dirty_requests = set(), set(), 0
        if files:
            began = pacing.now()
            yield from state.tasks.write(state.files.sync, files)
            self._learn(requests, pacing.now() - began)

    def _learn(self, requests: float, took_s: float) -> None:
        """Update `request_s` from the time of one sync."""
        load = requests + self.backlog
        if load < _LEAST_SAMPLE and load * self.request_s < _DUE_S:
            return
        # One hiccup of the drive must not stop all writers, nor one lucky sync let a flood in.
        most_s = self.request_s * (4 if requests < _LEAST_SAMPLE else 16)
        sample_s = min(max(took_s / requests, self.request_s / 8), most_s)
        self.request_s = max(sqrt(self.request_s * sample_s), _FASTEST_S)
