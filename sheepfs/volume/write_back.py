"""Early acknowledgement of writes to an attached VDI, as by a disk with a cache.

Always holds:
- Such a write is on its way to all members, and what they do not have yet is in the mount's write
  cache. If this process dies, the next one of the mount writes it again before anything else.
- A flush ends only when all that was acknowledged before it is complete and durable (I1), and so
  does whatever settles the volume. A read takes the bytes of incomplete writes from the cache.
- Writes are acknowledged early only as long as no node is full. One that meets a full node all the
  same waits for room (sheepfs.replication.postponed). It fails only if all members lose the object
  or the block that it builds on; every later flush reports that, in the next process too.
- A write leaves the cache before any later change of its bytes is complete, whether it succeeds or
  fails. So a replay never covers newer data, however often it is interrupted.
"""

from __future__ import annotations

import errno
import logging
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import NamedTuple

from sheepfs.core.backend import Done, ManyDone
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.wire import FLAG_EARLY, Buffer, Op
from sheepfs.replication.object_writes import ObjectState, ObjectWrite
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.scheduler import REQUEST_COST, WRITE_WINDOW
from sheepfs.runtime.write_cache import Unfinished, WriteCache
from sheepfs.volume.cacheable import LARGEST as LARGEST
from sheepfs.volume.cacheable import cacheable
from sheepfs.volume.first_writes import FirstWrites
from sheepfs.volume.flusher import Flusher

log = logging.getLogger(__name__)

MOST_AHEAD = 192
MOST_AHEAD_BYTES = 4 << 20
"""Up to so many incomplete writes of a VDI are acknowledged. A flush waits for them."""
CONTENDED_AHEAD_COST = WRITE_WINDOW
"""The same while disks compete. The scheduler counts a write only until it is acknowledged."""
_WRITE = int(Op.WRITE)
_Row = tuple[int, ObjectState, int, Buffer]
"""A write's place in the cache, its object, its offset in the VDI, and its data."""
_Untold = tuple[ManyDone, int]
"""Who waits for a write, and its position in their batch."""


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
        self.under_way: dict[ObjectWrite, None] = {}
        """The writes that are not complete, in their order."""
        self._waiting: deque[_Waiting] = deque()
        self._untold: dict[ObjectWrite, _Untold] = {}
        """Writes beyond `MOST_AHEAD`, acknowledged as earlier ones complete."""
        self._most_ahead = MOST_AHEAD
        """For writes as large as the largest of the latest batch."""
        self._flushes: dict[object, Done] = {}
        """The callers of flushes that wait for writes."""
        replicator.postponed.on_timeout = self._time_out
        replicator.on_cached = self._ended

    def write_many(
        self,
        layer: int,
        end: int,
        offsets: Sequence[int],
        data: Sequence[Buffer],
        done: ManyDone,
        first: int = 0,
    ) -> int:
        """Cache and send the writes at the front that are `cacheable` and find room.

        Args:
            first: the position that `done` knows the first one by.

        Returns:
            How many were taken.
        """
        replicator = self._replicator
        if replicator.is_over or not self._cache.is_used:
            return 0
        states, firsts = cacheable(self._first_writes, layer, end, offsets, data)
        told = taken = 0
        if states and (count := replicator.sender.count_with_room(states)):
            places = self._cache.add_all(replicator.vdi, offsets[:count], data, firsts)
            taken = len(places)
            largest = max(map(len, data[:count]))
            if self._cache.is_contended:
                self._most_ahead = CONTENDED_AHEAD_COST // (REQUEST_COST + largest)
            else:
                self._most_ahead = min(MOST_AHEAD, MOST_AHEAD_BYTES // largest)
            told = min(taken, max(self._most_ahead - len(self.under_way), 0))
            writes = self._track(zip(places, states, offsets, data, strict=False), firsts)
            for index in range(told, taken):
                self._untold[writes[index]] = done, first + index
            replicator.submit(writes)
            if told < taken and self._cache.is_contended:
                # A narrow window may never fill a frame, and a program waits.
                replicator.sender.send_gathered()
        if replicator.table.newcomers:
            replicator.table.evict()
        if told:
            done(first, first + told, 0)
        return taken

    def is_awaited(self) -> bool:
        """Return whether a request waits for the writes that are not complete."""
        return bool(self._waiting or self._untold)

    def _track(self, rows: Iterable[_Row], firsts: Container[int]) -> list[ObjectWrite]:
        owner, under_way = self._replicator, self.under_way
        writes: list[ObjectWrite] = []
        for place, state, offset, data in rows:
            within, length = offset % OBJECT_SIZE, len(data)
            write = ObjectWrite(owner, state, _WRITE, FLAG_EARLY, within, length, data, None, place)
            under_way[write] = None
            state.early[write.number] = within, within + length, data
            if firsts and len(writes) in firsts:
                self._first_writes.begin(write, offset)
            writes.append(write)
        return writes

    def _ended(self, writes: list[ObjectWrite], code: int) -> None:
        """All of them leave the cache before anybody is told, who might change their bytes."""
        under_way, untold, first_writes = self.under_way, self._untold, self._first_writes
        changes = first_writes.end(writes, code) if first_writes.pending else ()
        if code == errno.ECANCELED:
            code = 0  # A discard has replaced it.
        places, told, read = [], [], []
        for write in writes:
            state = write.state
            del under_way[write], state.early[write.number]
            if state.later:
                read.append(state)
            if untold and write in untold:
                told.append(untold.pop(write))
                places.append(write.place)
            elif not code:
                places.append(write.place)
            elif self._replicator.is_over:
                self._cache.leave(self._replicator.vdi, write.place)
            else:
                self.lose(write.place)
        self._cache.remove(*places)
        if untold and not code and (room := self._most_ahead - len(under_way) + len(untold)) > 0:
            told += map(untold.pop, list(islice(untold, room)))
        if told:
            _tell(told, code)
        for state in read:
            state.wake_reads()
        if self._waiting:
            self._begin_waiting()
        for wake in changes:
            wake(errno.EIO if self._replicator.fenced else 0)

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

    def resume(self, state: ObjectState, write: Unfinished, *, makes: bool = False) -> None:
        """Send an unfinished write again. It keeps its place in the cache, and so its order."""
        self._cache.adopt(write.place)
        row = write.place, state, write.offset, write.data
        self._replicator.submit(self._track([row], {0} if makes else ()))

    def flush(self, done: Done) -> None:
        """Make every acknowledged write durable (I1), in one round trip if possible."""
        after_writes = partial(self._flush_after_writes, done)
        # New objects are durable then, but the map has yet to name them.
        flushed = (lambda code: after_writes()) if self._first_writes.pending else done
        ahead = self.under_way
        if not (ahead and self._flusher.flush_directly(flushed, after_writes, ahead)):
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
        if untold:
            _tell(list(untold.values()), 0)
        for done in flushes.values():
            done(errno.ENOSPC)

    def when_complete(self, begin: Callable[[], None]) -> None:
        """Call `begin` once all writes are complete that were acknowledged until now."""
        if self.under_way:
            self._replicator.sender.send_gathered()
            self._waiting.append(_Waiting(next(reversed(self.under_way)).number, begin))
        else:
            begin()

    def _begin_waiting(self) -> None:
        waiting, under_way = self._waiting, self.under_way
        while waiting and not (under_way and next(iter(under_way)).number <= waiting[0].last):
            waiting.popleft().begin()


def _tell(untold: list[_Untold], code: int) -> None:
    """Answer one or more writes; neighbours in a batch share a call."""
    done, first = untold[0]
    end = first
    for its_done, index in untold:
        if its_done is not done or index != end:
            done(first, end, code)
            done, first = its_done, index
        end = index + 1
    done(first, end, code)
