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
- While large writes still get long runs, a batch of sparse pieces leaves them most of those.
- Work that gains too little is not repeated, so an idle store comes to rest (I16).
- An interrupted batch says nothing about the gain, so it is tried again after a delay.
"""

from __future__ import annotations

import logging
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from typing import TypeAlias

from sheepfs.core.errors import NoSpaceError, ObjectNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.runs import set_bits
from storaged.store.disk import copies_on_write
from storaged.store.extent_map import Extent
from storaged.store.segments import relocation
from storaged.store.segments.checkpoints import Checkpoints
from storaged.store.segments.keys import FAMILY, KEY, name_in, record_key
from storaged.store.segments.masks import Runs
from storaged.store.segments.record import PAGE_SLOTS, PAGES
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Task

log = logging.getLogger(__name__)
_Steps: TypeAlias = Iterator[Task[None]]
"""The caller runs each task to its end before it asks for the next."""
_MOST_RUNS = 1 << 22
"""Pieces or fragments in one batch. Each takes 8 bytes of memory."""
_MOST_MERGES = 64
"""Batches of fragments between two starts, since each costs a walk through the index."""
_MOST_POOR_BATCHES = 4
"""After so many batches in a row have gained too little, the remaining gaps are left alone."""
_LONGEST_DELAY = 512
"""Calls of `count_interval` before a retry. The delay doubles with each interruption in a row."""
_ZONES = 1024
"""The drive is divided into so many zones, to sort fragments by their place."""
_WORTH_A_WALK = 1 / 32
"""Of the data: fewer gaps or fragments are left alone."""
LEAST_FREE = 0.1
"""Of the drive. A file system's snapshot may keep the old blocks, so moves could fill it."""
_SPARSE = 1 / 16
"""A piece with fewer gaps costs too many writes for the room that it gives."""
_SPARSE_WHEN_FULL = 1 / 64
"""Replaces `_SPARSE` when the file system has no room for shards."""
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
        self._futile_gaps = {_SPARSE: 0, _SPARSE_WHEN_FULL: 0}
        """For each threshold, the gaps that were left when compaction last gave up."""
        self._is_interrupted = False
        """The latest batch ran out of room before its walk was complete."""
        self._delay, self._next_delay = 0, 1
        self._merges_left = _MOST_MERGES
        blocks = state.files.disk.space().total // BLOCK_SIZE
        self._zone_blocks = max(1, min(blocks // _ZONES, _MOST_RUNS))
        self._next_key = _END
        self._pages: list[tuple[int, int]] = []
        """The names and pages that the walk has found blocks to vacate in."""
        # A file system that copies on write decides anew where blocks lie at each overwrite.
        is_in_place = not copies_on_write(state.files.disk)
        self._least_room = -inf if is_in_place else LEAST_FREE * blocks - state.sizes.reserve
        """With less room the defragmenter refuses every move, so no batch may begin."""
        self._may_have_fragments = is_in_place and self._space.used > self._least

    @property
    def has_work(self) -> bool:
        if self._steps is not None:
            return True
        return not self._delay and (self._can_merge() or self._has_too_many_gaps())

    def count_interval(self) -> None:
        """Bring the retry of an interrupted batch nearer."""
        self._delay = max(0, self._delay - 1)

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

    @property
    def _is_full(self) -> bool:
        """Whether shards may be refused. Some must leave a little room above the reserve."""
        return self._space.last_room <= self._state.sizes.reserve // 4

    @property
    def _sparse(self) -> float:
        return _SPARSE_WHEN_FULL if self._is_full else _SPARSE

    def _has_too_many_gaps(self) -> bool:
        space, gaps = self._space, self._gaps
        self._futile_gaps = {key: min(left, gaps) for key, left in self._futile_gaps.items()}
        if space.has_surplus or gaps <= min(space.last_room, self._state.sizes.pool):
            return False
        if space.last_room < self._least_room:
            return False
        is_wasteful = gaps > min(space.last_room, space.used // 4)
        least = self._least
        if self._is_full:
            least = min(least, 4 * space.piece + self._state.sizes.reserve)
        return is_wasteful and gaps - self._futile_gaps[self._sparse] > least

    def _empty_sparse_pieces(self) -> _Steps:
        """Vacate the sparsest pieces. If their blocks cannot move, try the next sparsest."""
        space, sparse = self._space, self._sparse
        pieces: dict[int, array[int]] = defaultdict(lambda: array("Q"))
        """The number of gaps in a piece -> the first addresses of such pieces."""

        def survey(index: int) -> None:
            if sum(map(len, pieces.values())) < _MOST_RUNS:
                for start, gaps in space.gaps_by_piece(index):
                    if gaps >= sparse * space.piece:
                        pieces[gaps].append(start)

        yield from self._for_each(space.files_with_gaps(), survey)
        for _ in range(_MOST_POOR_BATCHES):
            gaps_before, used_before = self._gaps, space.used
            batch: dict[int, Runs] = {}
            yield self._beside(self._take_sparsest, pieces, space.pool + space.spare, batch)
            if not batch:
                break
            yield from self._vacate(batch, are_fragments=False)
            # What clients have freed meanwhile may have become gaps.
            gained = gaps_before - self._gaps + max(0, used_before - space.used)
            least = sum(map(len, batch.values())) * space.piece * sparse / 2
            if self._is_interrupted or gained >= least:
                return
        self._futile_gaps[sparse] = self._gaps

    def _take_sparsest(
        self, pieces: dict[int, array[int]], pooled: list[int], batch: dict[int, Runs]
    ) -> None:
        """Move pieces from `pieces` to `batch`, as one run each."""
        space, span = self._space, self._state.files.span
        busy = {at & -space.piece for at in pooled}
        room, wanted = self._batch_blocks(), self._gaps // 2
        chosen: dict[int, array[int]] = defaultdict(lambda: array("I"))
        for gaps in sorted(pieces, reverse=True):
            while pieces[gaps] and room >= space.piece and wanted > 0:
                if (start := pieces[gaps].pop()) not in busy:
                    chosen[start // span].append(start % span)
                    room, wanted = room - space.piece, wanted - gaps
        for index, starts in chosen.items():
            batch[index] = Runs((start, start + space.piece) for start in starts)

    def _batch_blocks(self) -> int:
        """Return how many blocks the pieces of one batch may have. Blocks.

        Moves take long runs at once, but their pieces come back only when the walk has ended.
        A large batch would leave nothing but gaps for the large writes of that time.
        """
        space = self._space
        room = max(0, space.room())
        free, in_long_runs = room + space.unused, room + len(space.pool)
        # A smaller batch would not be worth its walk.
        least = max(free // 16, min(free // 2, 4 * space.piece))
        return max(in_long_runs // 4, least)

    # -- fragments --------------------------------------------------------------------------

    def _can_merge(self) -> bool:
        """With less room, batches would be too small to be worth their walks."""
        is_wanted = self._may_have_fragments and self._merges_left > 0
        return is_wanted and self._space.last_room > self._least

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
                batch: dict[int, Runs] = {}
                yield from self._for_each(sorted(indexes), partial(survey.choose, zones, batch))
                yield from self._vacate(batch, are_fragments=True)
                self._merges_left -= 1
                if self._is_interrupted or not self._merges_left:
                    return

    # -- a batch ----------------------------------------------------------------------------

    def _beside(self, look: Callable[..., None], *arguments: object) -> Task[None]:
        def attempt() -> None:
            with suppress(OSError):  # It only gathers hints, so its error must not fail the drive.
                look(*arguments)

        return self._state.tasks.read_unpinned(attempt)

    def _for_each(self, indexes: Iterable[int], look: Callable[[int], None]) -> _Steps:
        return (self._beside(look, index) for index in indexes)

    def _vacate(self, batch: dict[int, Runs], *, are_fragments: bool) -> _Steps:
        self._is_interrupted = False
        if not batch:
            return
        self._space.vacate(batch, are_fragments=are_fragments)
        self._next_key, self._pages = record_key(0), []
        yield self._checkpoints.take()  # Its refill takes the batch out of the pool of gaps.
        while self._is_walking:
            yield self._walk()
        self._is_interrupted |= not self._space.vacating  # `Space.refill` has ended the batch.
        self._delay = self._next_delay if self._is_interrupted else 0
        self._next_delay = min(2 * self._delay, _LONGEST_DELAY) or 1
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
            with suppress(ObjectNotFoundError):
                record = yield from state.cache.one(state.record, name_in(key))
                pages = yield from state.tasks.read(relocation.pages_to_vacate, state, record)
                self._pages += [(record.name, page) for page in reversed(pages)]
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
            self._next_key, self._pages, self._is_interrupted = _END, [], True
        return moved

    def _finish(self) -> Task[None]:
        yield from self._checkpoints.take()
        self._space.end_vacating()
        # Pieces count as gaps until they are punched, so the batch would look like a poor one.
        yield lambda: not self._space.has_surplus


class _Survey:
    """Where on the drive the fragments lie. `add` and `choose` block."""

    def __init__(self, state: State, zone_blocks: int) -> None:
        self._files, self._long, self._zone_blocks = state.files, state.sizes.large, zone_blocks
        self.fragments = 0
        self.costly_blocks = 0
        """In fragments of under half the length of a large write."""
        self.blocks = Counter[int]()
        """By zone."""
        self._runs = Counter[int]()
        """The number of fragments in each zone."""
        self._indexes: dict[int, int] = defaultdict(int)
        """Zone -> a bit for each file with fragments in it."""

    def add(self, index: int) -> None:
        """Count the fragments of a file."""
        blocks = Counter[int]()
        for start, end, place in self._fragments(index):
            blocks[place // self._zone_blocks] += end - start
            self._runs[place // self._zone_blocks] += 1
            self.fragments += 1
            if end - start < self._long // 2:
                self.costly_blocks += end - start
        self.blocks.update(blocks)
        for zone in blocks:
            self._indexes[zone] |= 1 << index

    def take_lowest(self, most_blocks: int) -> tuple[set[int], set[int]]:
        """Return the zones of the next batch, at least one, and their files."""
        zones, indexes, runs = set[int](), 0, 0
        for zone in sorted(self.blocks):
            most_blocks -= self.blocks[zone]
            runs += self._runs[zone]
            if zones and (most_blocks < 0 or runs > _MOST_RUNS):
                break
            zones.add(zone)
            indexes |= self._indexes.pop(zone)
            del self.blocks[zone]
        return zones, set(set_bits(indexes))

    def choose(self, zones: set[int], batch: dict[int, Runs], index: int) -> None:
        """Add a file's fragments in some zones to a batch."""
        chosen = [each for each in self._fragments(index) if each[2] // self._zone_blocks in zones]
        batch[index] = Runs(chosen)

    def _fragments(self, index: int) -> list[Extent]:
        layout = self._files.layout(index)
        return [
            (start, end, place)
            for start, end, place in layout
            if place and end - start < self._long
        ]
