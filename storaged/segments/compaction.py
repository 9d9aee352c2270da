"""Compaction: moving blocks out of the way, so that scattered free room becomes whole again.

There are two reasons to *vacate* blocks:
- They lie in sparse pieces, while most of the free room is gaps. Shards cannot use gaps, and large
  writes would be scattered over them.
- They lie in *fragments*: short extents of the file system, as left by versions that punched each
  freed block. Fragments are vacated in their order on the drive, so that the holes between them
  merge. The next batch then moves into that room.

Nothing leads from an address to its records, so each batch takes one walk through the index.

Always holds:
- A batch is only a hint in memory. A block that cannot move stays, and a start begins anew.
- A batch takes at most half of the free room, and ends when clients need the rest (I18).
- Work that gains too little is not repeated, so an idle store comes to rest (I16).
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import TypeAlias

from sheepfs.core.errors import NoSpaceError, ObjectNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.segments import relocation
from storaged.segments.checkpoints import Checkpoints
from storaged.segments.keys import FAMILY, KEY, name_in, record_key
from storaged.segments.masks import mask_of
from storaged.segments.record import PAGE_SLOTS, PAGES
from storaged.segments.state import State
from storaged.segments.tasks import Task
from storaged.store.disk import copies_on_write
from storaged.store.extent_map import Extent

log = logging.getLogger(__name__)
_Steps: TypeAlias = Iterator[Task[None]]
"""The caller runs each task to its end before it asks for the next."""
_MOST_FILES = 1024
"""In one batch, which keeps a mask of 32 KiB for each."""
_ZONES = 1024
"""The drive is divided into so many zones, to sort fragments by their place."""
_WORTH_A_WALK = 1 / 32
"""Of the data: fewer gaps or fragments are left alone."""
_SPARSE = 1 / 16
"""A piece with fewer gaps costs too many writes for the room that it gives."""
_STEP_BLOCKS = 256
_STEP_PAGES = 1024
"""A step ends when it has moved so many blocks, or looked at so many pages of slots."""
_ATTEMPTS = 3
"""A client's write to an object cancels a move that is under way."""
_END = KEY.pack(FAMILY, 0, 0, 0)


class Compaction:
    """`move` relocates the `Space.vacating` blocks of one page, and returns how many it tried."""

    def __init__(
        self, state: State, checkpoints: Checkpoints, move: Callable[[int, int], Task[int]]
    ) -> None:
        self._state, self._space = state, state.data
        self._checkpoints = checkpoints
        self._move = move
        self._steps: _Steps | None = None
        self._futile_gaps = 0
        """So many gaps were left by a batch that gained too little."""
        self._zone_blocks = max(1, state.files.disk.space().total // BLOCK_SIZE // _ZONES)
        self._next_key = _END
        self._pages: list[tuple[int, int]] = []
        """The names and pages that the walk has found blocks to vacate in."""
        # A file system that copies on write decides anew where blocks lie at each overwrite.
        is_in_place = not copies_on_write(state.files.disk)
        self._may_have_fragments = is_in_place and self._space.used > self._least

    @property
    def has_work(self) -> bool:
        return self._steps is not None or self._can_merge() or self._has_too_many_gaps()

    def step(self) -> Task[None]:
        """Do a bounded part of the work."""
        if not self._steps:
            self._steps = (
                self._merge_fragments() if self._can_merge() else self._empty_sparse_pieces()
            )
        if task := next(self._steps, None):
            yield from task
        else:
            self._steps = None

    @property
    def _gaps(self) -> int:
        return self._space.gaps + len(self._space.gap_pool)

    @property
    def _least(self) -> float:
        return 4 * self._space.piece + _WORTH_A_WALK * self._space.used

    # -- sparse pieces ----------------------------------------------------------------------

    def _has_too_many_gaps(self) -> bool:
        space, gaps = self._space, self._gaps
        self._futile_gaps = min(self._futile_gaps, gaps)
        if space.has_surplus or gaps <= min(space.last_room, self._state.sizes.pool):
            return False
        is_wasteful = gaps > min(space.last_room, space.used // 4)
        least = self._least
        if space.last_room <= 0:  # Shards are being refused, so less is worth a walk.
            least = min(least, 4 * space.piece + self._state.sizes.reserve)
        return is_wasteful and gaps - self._futile_gaps > least

    def _empty_sparse_pieces(self) -> _Steps:
        space, gaps_before, used_before = self._space, self._gaps, self._space.used
        pieces: dict[int, list[int]] = defaultdict(list)
        """The number of gaps in a piece -> the first addresses of such pieces."""

        def survey(index: int) -> None:
            for start, gaps in space.gaps_by_piece(index):
                if gaps >= _SPARSE * space.piece:
                    pieces[gaps].append(start)

        yield from self._for_each(space.files_with_most_gaps(_MOST_FILES // 4), survey)
        batch: dict[int, int] = {}
        yield self._beside(self._choose_sparsest, pieces, space.pool + space.spare, batch)
        yield from self._vacate(batch, are_fragments=False)
        # What clients have freed meanwhile may have become gaps.
        gained = gaps_before - self._gaps + max(0, used_before - space.used)
        if gained < sum(map(int.bit_count, batch.values())) * _SPARSE / 2 or not batch:
            self._futile_gaps = self._gaps

    def _choose_sparsest(
        self, pieces: dict[int, list[int]], pooled: list[int], batch: dict[int, int]
    ) -> None:
        space, span = self._space, self._state.files.span
        busy = {at & -space.piece for at in pooled}
        room, wanted = (max(0, space.room()) + space.unused) // 2, self._gaps // 2
        chosen = defaultdict(list)
        for gaps in sorted(pieces, reverse=True):
            for start in pieces[gaps]:
                if start not in busy and room >= space.piece and wanted > 0:
                    chosen[start // span].append((start, start + space.piece))
                    room, wanted = room - space.piece, wanted - gaps
        batch.update({index: mask_of(runs, span) for index, runs in chosen.items()})

    # -- fragments --------------------------------------------------------------------------

    def _can_merge(self) -> bool:
        """With less room, batches would be too small to be worth their walks."""
        return self._may_have_fragments and self._space.last_room > self._least

    def _merge_fragments(self) -> _Steps:
        """Sweep the drive again and again, while each sweep removes a quarter of the fragments."""
        space, before = self._space, float("inf")
        while True:
            survey = _Survey(self._state, self._zone_blocks)
            yield from self._for_each(range(len(space.bitmaps)), survey.add)
            if survey.costly_blocks <= self._least or survey.fragments > before * 3 / 4:
                self._may_have_fragments = False
                return
            before = survey.fragments
            log.info("the segments lie in %d fragments, which are being merged", before)
            while survey.blocks:
                if space.last_room < self._least / 2:
                    return  # It begins anew when there is room.
                zones, indexes = survey.take_lowest(space.last_room // 2)
                batch: dict[int, int] = {}
                yield from self._for_each(sorted(indexes), partial(survey.choose, zones, batch))
                yield from self._vacate(batch, are_fragments=True)

    # -- a batch ----------------------------------------------------------------------------

    def _beside(self, look: Callable[..., None], *arguments: object) -> Task[None]:
        def attempt() -> None:
            with suppress(OSError):  # It only gathers hints, so its error must not fail the drive.
                look(*arguments)

        return self._state.tasks.read(attempt)

    def _for_each(self, indexes: Iterable[int], look: Callable[[int], None]) -> _Steps:
        return (self._beside(look, index) for index in indexes)

    def _vacate(self, batch: dict[int, int], *, are_fragments: bool) -> _Steps:
        if not batch:
            return
        self._space.vacate(batch, are_fragments=are_fragments)
        self._next_key, self._pages = record_key(0), []
        yield self._checkpoints.take()  # Its refill takes the batch out of the pool of gaps.
        while self._is_walking:
            yield self._walk()
        yield self._finish()

    @property
    def _is_walking(self) -> bool:
        return bool(self._space.vacating and (self._pages or self._next_key < _END))

    def _walk(self) -> Task[None]:
        moved = seen = 0
        while self._is_walking and moved < _STEP_BLOCKS and seen < _STEP_PAGES:
            if self._pages:
                moved += yield from self._vacate_page(*self._pages.pop())
                seen += 1
            else:
                seen += yield from self._search_next_leaf()

    def _search_next_leaf(self) -> Task[int]:
        state = self._state
        items, self._next_key = yield from state.cache.one(state.index.scan, self._next_key, _END)
        for key, _ in reversed(items):
            name = name_in(key)
            found = yield from state.cache.each(partial(relocation.to_vacate, state, name), PAGES)
            hit = [page for page, blocks in zip(PAGES, found, strict=True) if blocks]
            self._pages += [(name, page) for page in reversed(hit)]
            yield from state.tasks.pause()
        return 1 + len(items) * len(PAGES)

    def _vacate_page(self, name: int, page: int) -> Task[int]:
        moved = 0
        try:
            for _ in range(_ATTEMPTS):
                # A row that waited for room would hold up all rows behind it.
                if self._space.available < 2 * min(PAGE_SLOTS, self._state.sizes.pool // 4):
                    yield from self._checkpoints.make_room()
                if not (count := (yield from self._move(name, page))):
                    break
                moved += count
        except ObjectNotFoundError:
            pass
        except NoSpaceError:
            self._next_key, self._pages = _END, []
        return moved

    def _finish(self) -> Task[None]:
        yield from self._checkpoints.take()
        self._space.end_vacating()
        yield lambda: not self._space.is_punching_vacated


class _Survey:
    """Where on the drive the fragments lie. `add` and `choose` block."""

    def __init__(self, state: State, zone_blocks: int) -> None:
        self._files, self._long, self._zone_blocks = state.files, state.sizes.large, zone_blocks
        self.fragments = 0
        self.costly_blocks = 0
        """In fragments of under half the length of a large write."""
        self.blocks = Counter[int]()
        """By zone."""
        self._indexes: dict[int, list[int]] = defaultdict(list)
        """The files with fragments in each zone."""

    def add(self, index: int) -> None:
        """Count the fragments of a file."""
        blocks = Counter[int]()
        for start, end, place in self._fragments(index):
            blocks[place // self._zone_blocks] += end - start
            self.fragments += 1
            if end - start < self._long // 2:
                self.costly_blocks += end - start
        self.blocks.update(blocks)
        for zone in blocks:
            self._indexes[zone].append(index)

    def take_lowest(self, most_blocks: int) -> tuple[set[int], set[int]]:
        """Return the zones of the next batch, at least one, and their files."""
        zones, indexes = set[int](), set[int]()
        for zone in sorted(self.blocks):
            most_blocks -= self.blocks[zone]
            if zones and (most_blocks < 0 or len(indexes) >= _MOST_FILES):
                break
            zones.add(zone)
            indexes.update(self._indexes.pop(zone)[:_MOST_FILES])
            del self.blocks[zone]
        return zones, indexes

    def choose(self, zones: set[int], batch: dict[int, int], index: int) -> None:
        """Add a file's fragments in some zones to a batch."""
        chosen = [each for each in self._fragments(index) if each[2] // self._zone_blocks in zones]
        batch[index] = mask_of(chosen, self._files.span)

    def _fragments(self, index: int) -> list[Extent]:
        layout = self._files.layout(index)
        return [
            (start, end, place)
            for start, end, place in layout
            if place and end - start < self._long
        ]
