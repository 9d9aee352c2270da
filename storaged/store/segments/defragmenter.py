"""When scattered blocks are moved together: after a long read has found them so.

The steps of compaction (compaction.py) take turns with these moves, and pause with them.

Always holds:
- Only compaction rewrites what nobody reads in sequence, and no move changes what is read (I16).
- It makes one step at a time, and moves nothing for readers on a drive that is nearly full (I18).
- Its list is a hint. What a start, a pause or a conflict loses of it, the next read enters again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from sheepfs.core.errors import NoSpaceError, ObjectNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.withheld import is_intact
from storaged.store.disk import copies_on_write
from storaged.store.segments import reading, relocation
from storaged.store.segments.admission import Admission
from storaged.store.segments.checkpoints import Checkpoints
from storaged.store.segments.compaction import LEAST_FREE, Compaction
from storaged.store.segments.draft import Draft
from storaged.store.segments.keys import record_key
from storaged.store.segments.record import PAGES
from storaged.store.segments.relocation import Relocation
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Task

MOST_WAITING = 1 << 14
KEPT_TICKS = 72_000
"""An object leaves the list after two hours: large families that gain nothing could take days."""


class Defragmenter:
    """Goes through the objects that reads have reported, page by page."""

    def __init__(self, state: State, admission: Admission, checkpoints: Checkpoints) -> None:
        self._state = state
        self._admission = admission
        self._waiting: OrderedDict[int, tuple[int, int]] = OrderedDict()
        """Name -> the next of its `PAGES`, and the tick at which it expires. Oldest first."""
        self._is_running = False
        self._ticks = self._pauses = 0
        self._compaction = Compaction(state, checkpoints, self._vacate)
        self._is_compacting = False
        """The latest step was one of compaction."""
        state.on_scattered, state.data.on_change = self._note, self._wake

    @property
    def has_work(self) -> bool:
        return self._is_running or (
            not self._pauses and (bool(self._waiting) or self._compaction.has_work)
        )

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Move nothing meanwhile, for a caller that knows shared blocks by their addresses."""
        self._pauses += 1
        try:
            yield
        finally:
            self._pauses -= 1
            self._wake()

    def check_room(self) -> None:
        """Start compaction if shards or other programs have taken the room of an idle store.

        The daemon calls this at intervals, so it also times the retry of an interrupted batch.
        """
        self._compaction.count_interval()
        with suppress(OSError):
            self._state.data.room()
        self._wake()

    def _note(self, name: int) -> None:
        if name not in self._waiting and len(self._waiting) < MOST_WAITING:
            self._waiting[name] = PAGES[0], self._ticks + KEPT_TICKS
            self._wake()

    def _wake(self) -> None:
        if self.has_work:
            self._state.on_accept({}, None)  # An idle store gets no ticks.

    def tick(self) -> bool:
        """Count a tick; return whether a `step` is due."""
        if self._is_running:
            return False
        self._ticks += 1
        while self._waiting and next(iter(self._waiting.values()))[1] < self._ticks:
            self._waiting.popitem(last=False)
        self._is_running = self.has_work
        return self._is_running

    def step(self) -> Task[None]:
        """Do a bounded part of the work."""
        is_its_turn = not (self._is_compacting and self._waiting)
        self._is_compacting = is_its_turn and self._compaction.has_work
        try:
            if self._is_compacting:
                yield from self._compaction.step()
            elif self._waiting:
                with suppress(ObjectNotFoundError, NoSpaceError):
                    yield from self._join_next_page()
        finally:
            self._is_running = False

    def _join_next_page(self) -> Task[None]:
        """Deal with the next scattered page of the first object."""
        state = self._state
        name, (first, expiry) = self._waiting.popitem(last=False)
        for page in range(first, PAGES.stop):
            window = yield from relocation.survey(state, name, page)
            if window.records:
                self._waiting[name] = page + 1, expiry
                self._waiting.move_to_end(name, last=False)
                if not window.chosen:
                    return
                if (yield from state.tasks.read(self._has_room)):
                    yield from self._move(name, page, list(window.chosen), False)
                else:
                    self._waiting.clear()
                return

    def _vacate(self, name: int, page: int) -> Task[int]:
        state = self._state
        if copies_on_write(state.files.disk) and not (yield from state.tasks.read(self._has_room)):
            raise NoSpaceError("the drive is nearly full")
        window = yield from relocation.survey(state, name, page, vacates=True)
        if window.chosen:
            yield from self._move(name, page, list(window.chosen), True)
        elif window.records:
            yield from state.tasks.pause()
        return len(window.chosen)

    def _move(self, name: int, page: int, blocks: list[int], vacates: bool) -> Task[None]:
        state = self._state
        value = yield from state.cache.one(state.index.get, record_key(name))
        table, data, found = yield from reading.contents(state, name, lambda _: blocks)
        intact = {n: data[n] for n in found if is_intact(table.checksums[n], found[n])}
        if intact:
            row = Relocation(name, page, value, intact, vacates)
            (error,) = yield from self._admission.apply([row], {Relocation: self._plan})
            if isinstance(error, NoSpaceError):
                raise error

    def _has_room(self) -> bool:
        disk, space = self._state.files.disk, self._state.data
        gaps = 0 if copies_on_write(disk) else space.gaps + len(space.gap_pool)
        with suppress(OSError):
            total, free = disk.space()
            return free + gaps * BLOCK_SIZE >= LEAST_FREE * total
        return False

    def _plan(self, draft: Draft, row: Relocation) -> None:
        if not self._pauses:
            relocation.plan(draft, row)
