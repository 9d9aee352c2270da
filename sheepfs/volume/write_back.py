"""Early acknowledgement of writes to an attached VDI, as by a disk with a cache.

Always holds:
- Such a write is on its way to all members, and what they do not have yet is in the mount's write
  cache. If this process dies, the next one of the mount writes it again before anything else.
- A flush ends only when all that was acknowledged before it is complete and durable (I1), and so
  does whatever settles the volume. A read takes the bytes of incomplete writes from the cache.
- Writes are acknowledged early only as long as no node is full. One that meets a full node all the
  same waits for room (sheepfs.replication.postponed). It fails only if the object that it builds on
  is lost; every later flush reports that, in the next process too.
- A write leaves the cache before any later change of its bytes is complete, whether it succeeds or
  fails. So a replay never covers newer data, however often it is interrupted.
"""

from __future__ import annotations

import errno
import logging
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from sheepfs.core.backend import Done
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.wire import FLAG_EARLY, Buffer, Op
from sheepfs.replication.object_writes import ObjectState, ObjectWrite
from sheepfs.replication.replicator import Replicator
from sheepfs.volume.cacheable import LARGEST as LARGEST
from sheepfs.volume.cacheable import cacheable
from sheepfs.volume.first_writes import FirstWrite, FirstWrites
from sheepfs.volume.flusher import Flusher
from sheepfs.write_cache import Unfinished, WriteCache

log = logging.getLogger(__name__)

MOST_AHEAD = 64
"""Up to this many incomplete writes of a VDI are acknowledged. A flush waits for them."""
_WRITE = int(Op.WRITE)
_Row = tuple[int, ObjectState, int, Buffer]
"""A write's place in the cache, its object, its offset in the VDI, and its data."""


class _Waiting(NamedTuple):
    """What begins when all writes up to number `last` are complete."""

    last: int
    begin: Callable[[], None]


class WriteBack:
    """The early acknowledged writes of one attach.

    Args:
        cache: of the mount.
        flusher: makes writes durable, and reports those that failed after they were acknowledged.
    """

    def __init__(
        self, replicator: Replicator, cache: WriteCache, flusher: Flusher, first_writes: FirstWrites
    ) -> None:
        self._first_writes = first_writes
        self._replicator = replicator
        self._cache = cache
        self._flusher = flusher
        self._number = 0
        self._under_way: dict[int, None] = {}
        """Numbers of writes that are not complete, in their order."""
        self._waiting: deque[_Waiting] = deque()
        self._untold: dict[int, Done] = {}
        """Writes beyond `MOST_AHEAD`, acknowledged as earlier ones complete."""
        self._flushes: dict[object, Done] = {}
        """The callers of flushes that wait for writes."""
        replicator.postponed.on_timeout = self._time_out

    def write_many(
        self,
        layer: int,
        end: int,
        offsets: Sequence[int],
        data: Sequence[Buffer],
        done_of: Callable[[int], Done],
    ) -> tuple[int, int]:
        """Cache and send the writes at the front of a batch that are `cacheable` and find room.

        Returns:
            How many may be acknowledged now, and how many were taken. Those in between are
            acknowledged later, through `done_of(index)`.
        """
        replicator = self._replicator
        if replicator.is_over or not self._cache.is_used:
            return 0, 0
        states, sources = cacheable(self._first_writes, layer, end, offsets, data)
        told = taken = 0
        if states and (count := replicator.sender.count_with_room(states)):
            places = self._cache.add_all(replicator.vdi, offsets[:count], data, sources)
            taken = len(places)
            told = min(taken, max(MOST_AHEAD - len(self._under_way), 0))
            for index in range(told, taken):
                self._untold[self._number + 1 + index] = done_of(index)
            self._send(zip(places, states, offsets, data, strict=False), sources)
        if replicator.table.newcomers:
            replicator.table.evict()
        return told, taken

    def _send(self, rows: Iterable[_Row], sources: Mapping[int, int]) -> None:
        replicator, under_way, completed = self._replicator, self._under_way, self._completed
        writes = []
        for position, (place, state, offset, data) in enumerate(rows):
            self._number = number = self._number + 1
            within, length = offset % OBJECT_SIZE, len(data)
            under_way[number] = None
            state.early[number] = within, within + length, data
            done = partial(completed, state, number, place)
            if position in sources:
                self._first_writes.begin(FirstWrite(state, sources[position], offset, data, done))
            else:
                writes.append(
                    ObjectWrite(replicator, state, _WRITE, FLAG_EARLY, within, length, data, done)
                )
        if writes:
            replicator.submit(writes)

    def _completed(self, state: ObjectState, number: int, place: int, code: int) -> None:
        del self._under_way[number]
        if self._untold and (untold := self._untold.pop(number, None)):
            self._cache.remove(place)
            untold(code)
        elif not code:
            self._cache.remove(place)
        elif self._replicator.is_over:
            self._cache.leave(self._replicator.vdi, place)
        else:
            self.lose(place)
        del state.early[number]
        if state.later:
            state.wake_reads()
        if self._untold and not code and len(self._under_way) - len(self._untold) < MOST_AHEAD:
            # One for each that is complete: all wait alike, and none for all the others.
            self._untold.pop(next(iter(self._untold)))(0)
        if self._waiting:
            self._begin_waiting()

    def lose(self, place: int) -> None:
        """Give up an acknowledged write. The loss is journaled first: a kill must not hide it."""
        self._flusher.lose()
        self._cache.remove(place)

    def unfinished(self, size: int) -> list[Unfinished]:
        """Return the writes that the previous process of the mount left incomplete.

        Args:
            size: of the VDI in bytes. Writes beyond it were never acknowledged.
        """
        found = self._cache.unfinished(self._replicator.vdi)
        for write in found:
            if write.end > size:
                self._cache.remove(write.place)
        return [write for write in found if write.end <= size]

    def finished(self, write: Unfinished, done: Done) -> Done:
        """Return the callback for a caller that replays an unfinished write without `resume`."""

        def finish(code: int) -> None:
            if not code:
                self._cache.remove(write.place)
            elif not self._replicator.is_over:
                self.lose(write.place)
            done(0)

        return finish

    def resume(self, state: ObjectState, write: Unfinished, source: int | None = None) -> None:
        """Send an unfinished write again. It keeps its place in the cache, and so its order.

        Args:
            source: if it has to make its object, the layer to copy, or 0.
        """
        self._cache.adopt(write.place)
        sources = {} if source is None else {0: source}
        self._send([(write.place, state, write.offset, write.data)], sources)

    def flush(self, done: Done) -> None:
        """Make every acknowledged write durable (I1), in one round trip if possible."""
        after_writes = partial(self._flush_after_writes, done)
        sent = self.send_all()
        if not (sent and self._flusher.flush_directly(done, after_writes, sent)):
            after_writes()

    def _flush_after_writes(self, done: Done) -> None:
        def begin() -> None:
            if self._flushes.pop(begin, None):
                self._flusher.flush(done)

        self._flushes[begin] = done
        self.when_complete(begin)

    def _time_out(self) -> None:
        """A node stays full: let no request wait any longer. The writes stay in the cache."""
        flushes, self._flushes = self._flushes, {}
        self._waiting = deque(each for each in self._waiting if each.begin not in flushes)
        untold, self._untold = self._untold, {}
        for done in untold.values():
            done(0)
        for done in flushes.values():
            done(errno.ENOSPC)

    def send_all(self) -> list[ObjectWrite]:
        """Send what was gathered; return all incomplete writes if a flush may follow, else none."""
        sender = self._replicator.sender
        sender.send_gathered()
        sent = [write for write in sender.under_way if write.flags == FLAG_EARLY and write.request]
        return sent if sender.takes_batches and len(sent) == len(self._under_way) else []

    def when_complete(self, begin: Callable[[], None]) -> None:
        """Call `begin` once all writes are complete that were acknowledged until now."""
        if self._under_way:
            self._replicator.sender.send_gathered()
            self._waiting.append(_Waiting(self._number, begin))
        else:
            begin()

    def _begin_waiting(self) -> None:
        oldest = next(iter(self._under_way), self._number + 1)
        while self._waiting and self._waiting[0].last < oldest:
            self._waiting.popleft().begin()
