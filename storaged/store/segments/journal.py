"""The way of an accepted row: into an append, into the log, and then into place.

Always holds:
- tail <= placed <= confirmed <= durable <= head, which are positions in the log.
- Logged data goes in place only when its append is confirmed (S1), and earlier reads have ended.
- Data that bypasses the log is durable before its append begins (S2).
- A row lies in one append, and appends keep the order of acceptance, but see held_rows.py (S3).
- An accepted row has room in the log, and pages for its checkpoint (S7).
- One append is under way at a time. It is no task, since each commit waits for it.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial

from sheepfs import kernels
from sheepfs.core.errors import NoSpaceError, SheepError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, is_map_object, place_of
from sheepfs.core.wire import Buffer
from sheepfs.kernels import block_writes
from sheepfs.kernels.node_commits import BUSY, IDLE, WRITING, Flush, Log
from storaged.store.direct_writer import MOST_BYTES, DirectWriter, has_direct_io
from storaged.store.rows import SHELF
from storaged.store.segments import uncached
from storaged.store.segments.audit import Audit
from storaged.store.segments.draft import Draft
from storaged.store.segments.effects import ALL_LAYERS, OVERHEAD, Effects
from storaged.store.segments.files import TABLES, extents
from storaged.store.segments.held_rows import Held, overtake
from storaged.store.segments.keys import KEY, RECORD, name_in
from storaged.store.segments.record import SLOT
from storaged.store.segments.ring import PIECE, Ring
from storaged.store.segments.staging import LargeData
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Suspend, Task
from storaged.store.segments.view import View
from storaged.store.segments.watermark import Watermark
from storaged.store.segments.write_back import THROTTLE_FROM_S, WriteBack, requests_for
from storaged.store.workers import Done

_SPARE_BYTES = 10 * BLOCK_SIZE
"""Log space that rows may never take. It is for a header's padding and for the empty appends that
confirm the last rows and begin the next run."""
_KEY_BYTES = KEY.size + 8
"""What a key takes in an append, with its own length and that of its value."""
_MOST_RUNS = 4
"""Each direct write costs a flush of the drive's cache: more than so many share a sync instead."""
_WORTH_AN_APPEND = 128
"""Blocks. A busy disk's smaller batch stays in the open append. Another disk's flush then needs
one append for both, instead of first waiting for a separate one."""
_forget = kernels.pick(block_writes.forget)
_NOTHING = Effects()
"""The open append while it is empty: its first draft takes its place."""


class BacklogError(Exception):
    """The log or the memory for rows is full: wait for `Journal.relief`."""


class Journal:
    """The log of a running store, which has one empty append in [tail, head) to begin with.

    Args:
        on_borrow: called with each record that a row gives addresses of another record.
    """

    def __init__(
        self,
        state: State,
        ring: Ring,
        tail: int,
        head: int,
        direct: DirectWriter | None,
        *,
        view: View,
        on_borrow: Callable[[int], None],
        audit: Audit | None,
    ) -> None:
        self._state = state
        self._view, self._on_borrow, self._audit = view, on_borrow, audit
        self._ring = ring
        self._direct = direct
        self._is_appending = self._is_direct = False
        has_direct = direct is not None and has_direct_io(ring.fd)
        if has_direct:  # The replay has read it, and each append would have to evict its part.
            state.files.disk.drop_cache(ring.fd)
        self._for_log = uncached.Uncached() if has_direct else None
        self._for_data = uncached.Uncached() if has_direct else None
        self._writing_segments = threading.Lock()
        """Linux fails a file's next sync if a folio gets dirty during a direct write into it."""
        self.accepted = 0
        """A count of drafts."""
        self.tail = self.placed = self.confirmed = tail
        self.durable = self.head = head
        self._flushes: deque[tuple[int, Done]] = deque()
        """Each with what `durable` has to reach."""
        self._rows_end = tail
        """The end of the last sealed append that has rows."""
        self._open = _NOTHING
        self._open_bytes = 0
        """At least what `_open` will take in the log, but for padding."""
        self._needed = 0
        """What `_streamed` has to reach before `_open` is appended."""
        self._is_due = False
        """`_open` is to be sealed as soon as the log is idle."""
        self._held: list[Held] = []
        self._held_bytes = 0
        """What they may take in the log, if each gets an append and a flush of its own."""
        self._sealed: deque[tuple[bytes, int]] = deque()
        """Each append that is not durable, and what `_streamed` has to reach first."""
        self._large = LargeData()
        """Data that bypasses the log, and is not being written yet."""
        self._bypassed = self._streamed = 0
        """Counts of such blocks: accepted, and durable."""
        self._get_streamed = partial(getattr, self, "_streamed")
        self.write_back = WriteBack(state, self._after_flushes)
        self._watchers: deque[tuple[int, Done]] = deque()
        """Like `_flushes`, for those who wait for an append without asking for a flush."""
        self._unplaced = 0
        self._room = 0
        """The bytes that the last measured draft leaves in the log."""
        self._place_until = tail
        self._lane_flushes: list[Flush] = []
        self._answer_lane: Callable[[int, SheepError | None], None] = lambda durable, error: None
        self._is_lent = False
        state.tasks.serve(self._stream_forever())
        state.tasks.serve(self._place_forever())

    @property
    def position(self) -> int:
        """How far rows are durable. Every later start finds a log that reaches at least as far."""
        return min(self._rows_end, self.durable)

    def measure(self, draft: Draft) -> int:
        """Return a draft's bytes in the log, or raise BacklogError, NoSpaceError or UsageError."""
        state, sizes = self._state, self._state.sizes
        if not draft.puts:
            return 0
        if state.unallocated.masks:
            state.unallocated.check(draft.logged)
        keys, blocks = len(draft.puts), len(draft.logged)
        header = OVERHEAD + sum(map(len, draft.puts.values())) + _KEY_BYTES * keys + 16 * blocks
        if draft.taken or draft.freed or draft.spills:
            header += sum(map(len, draft.spills))
            header += 8 * (len(draft.taken) + len(draft.freed) + len(draft.spills))
        size = 2 * header * BLOCK_SIZE // PIECE + blocks * BLOCK_SIZE
        if size + _SPARE_BYTES > sizes.log // 2 * BLOCK_SIZE:
            raise UsageError("a row is too large for the log")
        room = (self.tail + sizes.log - self.head) * BLOCK_SIZE - self._open_bytes - _SPARE_BYTES
        self._room = room = room - self._held_bytes - size
        if room < 0 or self._unplaced >= sizes.unplaced or len(state.freed) > 4 * sizes.pool:
            raise BacklogError
        pages = state.index.root.pages_for(len(state.index.changes) + keys)
        left = len(state.tables.pool) - len(draft.pages) - pages
        if left < sizes.pool // 4 and left < _pages_to_leave(draft, sizes.pool):
            raise NoSpaceError("the drive is full")
        return size

    def accept(self, draft: Draft) -> None:
        """Make a draft take effect, or raise as `measure`."""
        state = self._state
        if not (size := self.measure(draft)):
            return
        self.accepted += 1
        if self._audit:
            self._audit.accepts(draft)
        if self._view.is_showing:
            self._view.follow(draft.puts, draft.pages, draft.logged, draft.bypassing)
        state.on_accept(draft.puts, draft.versions)
        state.index.changes |= draft.puts
        state.cache.unwritten |= draft.logged
        state.objects += draft.objects
        state.may_have_retired |= draft.has_retired
        for borrower in draft.borrowers:
            self._on_borrow(borrower)
            if place_of(borrower) == state.surveyed:
                state.newcomers.add(borrower)
        if draft.taken or draft.freed:
            self._take_from_pools(draft)
            self._accept_space(draft)
        self._unplaced += len(draft.logged)
        if not (draft.bypassing or self._held):
            self._enter(draft, size)
            return
        self._held.append(Held(draft, size, self._bypassed))
        self._held_bytes += size + _SPARE_BYTES
        if self._room < _SPARE_BYTES:
            self._release_until(self._bypassed)
            self.append()
        if draft.bypassing:
            state.tasks.go_on()

    def _enter(self, draft: Draft, size: int) -> None:
        if (into := self._open) is _NOTHING:
            self._open = draft
        else:
            into.puts |= draft.puts
            self._unplaced -= len(into.logged) + len(draft.logged)  # Some may replace others.
            into.logged |= draft.logged
            self._unplaced += len(into.logged)
            into.taken += draft.taken
            into.freed += draft.freed
            into.spills += draft.spills
            into.objects += draft.objects
        self._open_bytes += size
        if self._open_bytes >= self._state.sizes.append * BLOCK_SIZE:
            self._seal()
            if not self._held_bytes:  # Its end could run tasks in the middle of `_release`.
                self.append()

    def _release_until(self, needed: int) -> None:
        """Let held rows go on. Beyond `_streamed`, the whole log waits with them."""
        count = sum([each.needed <= needed for each in self._held])
        released, self._held = self._held[:count], self._held[count:]
        self._needed = max(self._needed, needed)
        self._release(released)

    def _release(self, released: Iterable[Held]) -> None:
        for each in released:
            each.draft.bypassing, each.draft.staged = {}, None  # The log needs none of that memory.
            self._enter(each.draft, each.size)
            self._held_bytes -= each.size + _SPARE_BYTES

    def _take_from_pools(self, draft: Draft) -> None:
        state = self._state
        state.data.take(draft.new_blocks, draft.from_gaps)
        del state.tables.pool[len(state.tables.pool) - len(draft.pages) :]
        state.cache.unwritten |= draft.bypassing
        state.cache.unwritten |= draft.pages

    def _accept_space(self, draft: Draft) -> None:
        state = self._state
        if draft.spills:
            self._cache_pages(draft)
        for address in draft.freed:
            if address >= TABLES:
                state.cache.unwritten.pop(address, None)
        state.taken += draft.taken
        state.freed += draft.freed
        if state.unallocated.masks:
            state.unallocated.forget(draft.freed)
        if draft.bypassing:
            self._large.add(draft.bypassing, draft.staged)
        self._bypassed += len(draft.bypassing)
        self._unplaced += len(draft.bypassing)

    def _cache_pages(self, draft: Draft) -> None:
        """Put new pages in the place of the freed ones: a VM tends to return to what it wrote."""
        cache = self._state.cache
        for spill in draft.spills:
            new, old = SLOT.unpack_from(spill)[:2], SLOT.unpack_from(spill, SLOT.size)[:2]
            if old in cache.pages and old[0] in draft.freed:
                del cache.pages[old]
            cache.keep(new, draft.pages[new[0]], None)

    def takes_large(self) -> bool:
        """Return whether one more large row may queue for the drive."""
        return len(self._large) < max(self._state.sizes.append, self._state.sizes.unplaced // 8)

    def until_large(self) -> Task[None]:
        """Wait for `takes_large`, behind those that wait already."""
        yield self.takes_large

    def write_delay_s(self, writes: int, size_bytes: int) -> float:
        """Return how long a disk should pause after these writes, so that the drive keeps up."""
        sizes, write_back = self._state.sizes, self.write_back
        requests = write_back.backlog + len(self._open.logged)
        if requests * write_back.request_s > THROTTLE_FROM_S:  # Only then is it worth counting.
            requests = write_back.backlog + requests_for(self._open.logged)
        # Full memory or a full log would stop every disk, so each counts as a second of backlog.
        backlog_s = max(
            requests * write_back.request_s,
            (self._unplaced - self._bypassed + self._streamed) / sizes.unplaced,
            2 * (self.head - self.tail) / sizes.log - 1,
        )
        if backlog_s <= THROTTLE_FROM_S:
            return 0.0
        return write_back.delay_s(writes, size_bytes, backlog_s)

    def until_stored(self, hurries: bool) -> Task[None]:
        """Wait for the data that is on its way to the drive. If it `hurries`, log the rest too."""
        if self._streamed < self._bypassed:
            yield self._get_streamed, self._bypassed
        end = self.head
        if hurries and len(self._open.logged) >= _WORTH_AN_APPEND:
            end += 1
            self.log_soon()
        if end > self.durable:
            yield Suspend(lambda done: self._watchers.append((end, done)))

    def _after_flushes(self) -> Task[None]:
        ends = [waiting[-1][0] for waiting in (self._flushes, self._lane_flushes) if waiting]
        if self._flushes or max(ends, default=0) > self.durable:
            yield Suspend(lambda done: self._flushes.append((max(ends), done)))

    def commit(
        self,
        reply: Done,
        layers: tuple[int, ...] = (ALL_LAYERS,),
        starts: bool = True,
        has_waited: bool = False,
    ) -> None:
        """Reply when the accepted rows of `layers` are durable.

        Unless it `starts` the append, the caller gathers more flushes, and then calls `append`.
        If it `has_waited`, the rows that are held now came after it.
        """
        if self._held and not has_waited:
            ahead, needed = overtake(self._held, layers)
            self._release(ahead)
            if needed:
                self._state.tasks.run(self._commit_behind(needed, layers), reply)
                return
        end = self._rows_end
        if self._open.puts:
            end, self._is_due = self.head + 1, True
        if (failed := self._state.files.health.failed) or end <= self.durable:
            reply(failed)
        else:
            self._flushes.append((end, reply))
            if starts:
                self.append()

    def _commit_behind(self, needed: int, layers: tuple[int, ...]) -> Task[None]:
        yield self._get_streamed, needed
        yield Suspend(lambda done: self.commit(done, layers, True, True))

    def flush(self) -> Task[None]:
        """Wait until all accepted rows are durable."""
        yield Suspend(self.commit)

    def log_soon(self) -> None:
        """Have all rows logged but held ones. Those that come during an append share the next."""
        self._is_due = bool(self._open.puts)
        self.append()

    def drain(self) -> int:
        """Have all accepted rows put in place soon; return what `placed` reaches then."""
        assert not self._is_lent, "a run of the commit lane has failed, so the head is unknown"
        self._release_until(self._bypassed)
        return self.place_soon()

    def place_soon(self) -> int:
        """Like `drain`, but held rows stay so."""
        if self._open.puts:
            self._seal()
        if self._rows_end == self.head:
            self._seal()
        end = self._place_until = self._rows_end
        self.append()
        return end

    def relief(self) -> Task[None]:
        """Wait, after a BacklogError, until rows are in place or a checkpoint has ended."""
        self.drain()
        before = self.tail, self.placed, self._streamed
        yield lambda: (self.tail, self.placed, self._streamed) != before

    def hear(self, stops: bool = False) -> bool:
        """Go on if the direct write has ended. It is a handler for the poller.

        If it `stops`, it blocks until that write has ended, and no other is started.
        """
        direct, state = self._direct, self._state
        if stops:
            self._direct = None
        if not (direct and (self._is_direct if stops else direct.has_ended())):
            return True
        self._is_direct = False
        state.tasks.workers.end_write()
        try:
            is_durable = direct.wait()
        except OSError as error:
            self._appended(state.files.health.fail(error, "segment store"))
            return True
        if is_durable:
            self._appended(state.files.health.failed)
        else:
            state.tasks.run(self._append_beside(), self._appended)
        return True

    def encode_open(self, position: int) -> bytes:
        """Return the open append as it would lie at this position of the log."""
        payload = self._open.encode() if self._open.puts else b""
        return self._ring.encode(position, payload, self._open.logged.values())

    def _seal(self) -> None:
        append = self.encode_open(self.head)
        effects, self._open, self._open_bytes, self._is_due = self._open, _NOTHING, 0, False
        self._sealed.append((append, self._needed))
        self.head += len(append) // BLOCK_SIZE
        assert self.head - self.tail <= self._ring.size, "the log would overwrite its tail (S7)"
        if effects.logged:
            self.write_back.add(self.head, effects.logged)
        if effects.puts:
            self._rows_end = self.head

    def is_flushing(self) -> bool:
        """Return whether a flush waits, or an append is under way that the next would wait for."""
        return self._is_appending or bool(self._flushes or self._lane_flushes)

    def append(self) -> None:
        """Start the next append, if one is wanted and the log is idle."""
        if self._is_appending or not (self._sealed or self._is_due):
            return
        if not self._sealed:
            self._seal()
        self._is_appending = True
        (append, needed), state, size = self._sealed[0], self._state, self._ring.size
        offset, workers = self.durable % size * BLOCK_SIZE, state.tasks.workers
        if (
            self._direct
            and needed <= self._streamed
            and len(append) <= min(MOST_BYTES, size * BLOCK_SIZE - offset)
            # Beside other writes, the device's queue may be full, and the loop would block.
            and not (workers.is_writing or state.files.health.failed)
            and self._direct.start(append, offset)
        ):
            self._is_direct = True
            workers.begin_write()  # So that a hang is noticed (I12).
        else:
            state.tasks.run(self._append_beside(), self._appended)

    def _append_beside(self) -> Task[None]:
        append, needed = self._sealed[0]
        if self._streamed < needed:
            yield self._get_streamed, needed
        yield from self._state.tasks.write(self._write_append, self.durable, append)

    def _write_append(self, position: int, append: bytes) -> None:
        ring, offset = self._ring, position % self._ring.size * BLOCK_SIZE
        fits = len(append) <= min(uncached.MOST_BYTES, ring.size * BLOCK_SIZE - offset)
        if not (fits and self._for_log and self._for_log.write(ring.fd, [append], offset)):
            ring.write(position, append)

    def _appended(self, error: SheepError | None) -> None:
        if error:
            error = self._state.files.health.fail(OSError(str(error)), "segment store")
        else:
            append, needed = self._sealed.popleft()
            assert needed <= self._streamed, "a row was logged before its data (S2)"
            self.confirmed = self.durable
            self.durable += len(append) // BLOCK_SIZE
            assert self.tail <= self.placed <= self.confirmed < self.durable <= self.head, (
                "the positions of the log are out of order"
            )
            self._is_appending = False
            if self._sealed or self._is_due:
                self.append()
        if self._lane_flushes:
            self._answer_lane(self.durable, error)
        for waiting in (self._flushes, self._watchers):
            while waiting and (error or waiting[0][0] <= self.durable):
                waiting.popleft()[1](error)
        # That is often enough for checkpoints too.
        if error or self._should_place():
            self._state.tasks.go_on()

    def _stream_forever(self) -> Task[None]:
        while True:
            yield partial(len, self._large), 1
            blocks, self._large = self._large, LargeData()
            yield from self._state.tasks.write(self._write_durably, blocks)
            self._forget(blocks, len(blocks))
            self._streamed += len(blocks)
            del blocks  # Their memory is free for the next rows.
            self._release_until(self._streamed)
            self.append()

    def _write_durably(self, blocks: LargeData) -> None:
        files = self._state.files
        if self._for_data and len(runs := extents(blocks)) <= _MOST_RUNS:
            with self._writing_segments:
                if self._for_data.write_runs(files, blocks, runs):
                    return
        files.sync(files.write(blocks))

    def _write_in_place(self, mark: Watermark, blocks: Mapping[int, bytes]) -> set[int]:
        mark.write(self._state.files)
        if not (self._for_data and blocks):
            return self._state.files.write(blocks)
        with self._writing_segments:
            return self._state.files.write(blocks)

    def _should_place(self) -> bool:
        """Wait for a good amount, unless somebody waits: a commit is not worth a thread."""
        is_due = self.placed < self._place_until or self.write_back.is_due
        return self.confirmed - self.placed >= (1 if is_due else self._state.sizes.append)

    def _place_forever(self) -> Task[None]:
        while True:
            yield self._should_place
            end = self.confirmed
            write = partial(self._write_in_place, Watermark(end, self.tail))
            yield from self.write_back.place(end, write, self._forget)
            self.placed = end

    def _forget(self, blocks: Mapping[int, Buffer], count: int) -> None:
        """Drop blocks from memory that are in place, unless a later row has changed them."""
        _forget(self._state.cache.unwritten, blocks)
        self._unplaced -= count
        assert self._unplaced >= 0, "more blocks were put in place than were accepted"

    # -- for the commit lane (lending.py) -----------------------------------------------------

    def share_flushes(
        self, flushes: list[Flush], answer: Callable[[int, SheepError | None], None]
    ) -> None:
        """Watch the lane's flushes. Between runs, `answer` gets `durable`, or the log's error."""
        self._lane_flushes, self._answer_lane = flushes, answer

    def lend(self) -> tuple[Log, Effects] | None:
        """Return the log's numbers and the open append, for a run to change until `take_back`."""
        state = self._state
        if self._held or state.unallocated.masks or not self._direct:
            return None
        if self._flushes or self._watchers or len(self._sealed) > self._is_direct:
            status = BUSY  # Callbacks wait for the append, or a thread writes it.
        else:
            status = WRITING if self._is_direct else IDLE
        other_writes = state.tasks.workers.is_writing - self._is_direct
        may_start = self._needed <= self._streamed and not other_writes
        log = Log(
            self.head, self.durable, self.confirmed, self._rows_end, self._open_bytes,
            self._is_due, status, may_start, *self._room_for_run(),
        )  # fmt: skip
        if self._open is _NOTHING:
            self._open = Effects()
        self._is_lent = True
        self._unplaced -= len(self._open.logged)  # `take_back` counts them anew.
        return log, self._open

    def _room_for_run(self) -> tuple[int, int]:
        """Return the bytes of the log, and the blocks and pages, that rows may take unchecked.

        Within both, `measure` would refuse no row (S7), and `write_delay_s` would delay none.
        """
        state, sizes, write_back = self._state, self._state.sizes, self.write_back
        log = int(sizes.log * (1 + THROTTLE_FROM_S) / 2) - (self.head - self.tail)
        log_bytes = min(log, sizes.log // 2) * BLOCK_SIZE - self._open_bytes - _SPARE_BYTES
        requests = THROTTLE_FROM_S / write_back.request_s - write_back.backlog
        blocks = min(
            # Only half, because write-back cannot start before the run has ended.
            int(requests / 2) - len(self._open.logged),
            int(THROTTLE_FROM_S * sizes.unplaced) - self._unplaced,
            4 * sizes.pool - len(state.freed),
            sizes.pool // 16,
            sizes.append,
        )
        pages = blocks + state.index.root.pages_for(len(state.index.changes) + blocks)
        return log_bytes, blocks if len(state.tables.pool) - pages >= sizes.pool // 4 else 0

    def take_back(
        self, log: Log, accepted: Draft, sealed: list[tuple[int, dict[int, bytes]]]
    ) -> None:
        """Do what a run has left out of `accept`, `_seal`, `append` and `_appended`."""
        state, workers = self._state, self._state.tasks.workers
        if accepted.puts:
            self.accepted += 1
            if self._audit:
                self._audit.accepts(accepted)
            state.on_accept(accepted.puts, accepted.versions)
            if accepted.taken:
                self._accept_space(accepted)
        self._unplaced += len(self._open.logged)
        for end, blocks in sealed:
            if blocks:
                self._unplaced += len(blocks)
                self.write_back.add(end, blocks)
        if log.durable > self.durable:
            if not self._is_direct:
                workers.begin_write()  # It has begun and ended in the run, and shows progress too.
            workers.end_write()
            self._sealed.clear()
            self._is_appending = self._is_direct = False
        self.head, self.durable, self.confirmed = log.head, log.durable, log.confirmed
        self._rows_end, self._open_bytes = log.rows_end, log.open_bytes
        self._is_due, self._is_lent = bool(log.is_due), False
        assert self.head - self.tail <= self._ring.size, "the log has overwritten its tail (S7)"
        if self._direct and log.state == WRITING and not self._is_direct:
            append = self._direct.adopt((self.head - self.durable) * BLOCK_SIZE)
            self._sealed.append((append, self._needed))
            self._is_appending = self._is_direct = True
            workers.begin_write()  # So that a hang is noticed (I12).
        if self._open_bytes >= state.sizes.append * BLOCK_SIZE:
            self._seal()

    def go_on(self) -> bool:
        """Answer and start what a run has left; return whether the caller has to `append`."""
        if self._lane_flushes:
            self._answer_lane(self.durable, self._state.files.health.failed)
        if self._should_place():
            self._state.tasks.go_on()
        return not self._is_appending and (self._is_due or bool(self._sealed))


def _pages_to_leave(draft: Draft, pool: int) -> int:
    """Growth leaves some for overwrites and discards, those for maps, and all for deletions."""
    if draft.is_cleanup:
        return 0
    if all(is_map_object(name_in(key) % SHELF) for key in draft.puts if key[0] == RECORD):
        return pool // 16
    return pool // (4 if draft.new_blocks or draft.objects > 0 else 8)
