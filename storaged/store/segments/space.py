"""Free space: the pools of addresses that rows take from, and giving room back.

Room goes back to the file system in aligned *pieces* of 1 MiB, because the file system would build
later allocations from smaller holes. A free block that is still allocated is a *gap*.
Only `_repay_reserve` and `_punch_vacated` punch less than a piece.

Always holds:
- The file system has durably allocated every address in the pools (S7).
- A freed address enters a pool only after `release` (S5).
- Pages are handed out lowest first and never punched, so a start on a full drive finds those again
  that were reserved for the checkpoint of its log.
- Large writes get long runs while there are any. Small writes fill the short gaps.
- Gaps count as free room, and rows can have all of them on a full drive.
- The loop owns the pools. Methods for the loop come first. The others block, and one thread at a
  time calls them.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain

from sheepfs.core.errors import ShortageError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from storaged.store.disk import copies_on_write, fits, is_full
from storaged.store.segments.bitmaps import Bitmap, Bitmaps
from storaged.store.segments.files import PIECE, TABLES, Extents, Files, extents
from storaged.store.segments.masks import (
    Runs,
    SparseMask,
    first_blocks,
    mask_of,
    pieces_of,
    runs_in,
)
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.tasks import Task, Tasks

_MOST_SPARE = 256
_TOLERATED_GAPS = 1 / 64
"""Of the data. Below this, small writes go side by side, which costs the drive fewer requests."""
_MOST_CALLS = 32
"""Files searched and runs punched in one call, so that the next checkpoint need not wait long."""
_EXTENTS_PER_CALL = 256
"""Searching a file counts as one more call for each so many extents that it has."""
_LEAST_REPAID = 16
"""Blocks. Shorter holes would scatter the data that later fills them."""
_MOST_PUNCHED = 64
"""Pieces in one punch. The file system blocks all writes to a file while it punches."""


class Space:
    """The addresses from `base` on: 0 for segments, `TABLES` for table files."""

    def __init__(self, files: Files, sizes: Sizes, base: int, bitmaps: Sequence[Bitmap]) -> None:
        self.pool: list[int] = []
        """Long runs, taken from the end."""
        self.gap_pool: list[int] = []
        """Short gaps for small writes, taken from the end."""
        self.is_exhausted = False
        """The last refill found too few long runs, so writes of any size may use `gap_pool`."""
        self.spare: list[int] = []
        """Allocated like the pool, for maps on a drive without a free block (I14)."""
        self.gaps = 0
        """Free blocks outside the pools that the file system counts as used."""
        self.piece = max(8, min(PIECE, files.span // 8, 2 << sizes.large.bit_length()))
        """In blocks. It is less than `PIECE` only in the tiny stores of tests."""
        self.last_room = 0
        """What `room` has returned last, for the loop."""
        self.on_change: Callable[[], None] = lambda: None
        """Called in the loop when the gaps or the room may have changed."""
        self.vacating: dict[int, Runs] = {}
        """File -> the blocks that compaction is emptying. No pool gets them."""
        self._are_fragments = False
        self._vacated: list[tuple[int, Runs]] = []
        """Former items of `vacating`, whose free blocks are to be punched."""
        self._emptied: list[range] = []
        """The runs that are still to be punched in the first file of `_vacated`."""
        self._files = files
        self._sizes = sizes
        self._is_data = base != TABLES
        self._largest_row = min(sizes.pool, BLOCKS_PER_OBJECT)
        self._long = min(sizes.large, self.piece)
        self.stored = Bitmaps(files, base, bitmaps, self._long)
        self.bitmaps, self._first, self._head = (
            self.stored.summaries,
            self.stored.first,
            self.stored.head,
        )
        self._out: dict[int, SparseMask] = {}
        """By file: free by the bitmaps, but in a pool, taken from it, or not yet released."""
        self._gaps = Counter[int]()
        """By file."""
        self._estimated: set[int] = set()
        """Files whose gaps have not been counted since the start. The estimate may be too high."""
        self._extents_read = 0
        """By all searches for gaps so far. It measures their cost."""
        self._only_short_gaps: set[int] = set()
        """Files that need no search for long gaps until more is freed in them."""
        self._resume = 0
        """The address behind the newest run in `pool`. A short run from there extends it."""
        self._surplus: dict[int, int] = {}
        """File -> a bit for each piece that may be empty and still allocated."""
        self._pooled_pieces: set[int] = set()
        """Pieces that may have addresses in `gap_pool`, by their first address."""
        self._recalled: set[int] = set()
        """Pieces whose addresses must leave `gap_pool`, so that the pieces can be punched."""

    # -- in the loop ------------------------------------------------------------------------

    @property
    def available(self) -> int:
        """How many blocks a row of any size can take now."""
        return len(self.pool) + (len(self.gap_pool) if self.is_exhausted else 0)

    @property
    def unused(self) -> int:
        """Blocks that rows can have, but that the file system counts as used."""
        return len(self.pool) + len(self.gap_pool) + self.gaps

    @property
    def certain_gaps(self) -> int:
        """All gaps, or 0 while their number is only an estimate. Any thread may ask."""
        return 0 if self._estimated else self.gaps + len(self.gap_pool)

    @property
    def used(self) -> int:
        """Blocks in use at the last checkpoint."""
        return sum([each.used for each in self.bitmaps])

    @property
    def lacking_spare(self) -> int:
        return min(_MOST_SPARE, self._sizes.pool // 512 * 8) - len(self.spare)

    @property
    def has_surplus(self) -> bool:
        """Whether `give_back` has work."""
        return bool(self._surplus or self._vacated)

    def files_with_gaps(self) -> list[int]:
        """Return the files that may have gaps, those with the most first."""
        return [index for index, _ in Counter(dict(self._gaps)).most_common()]

    def vacate(self, batch: dict[int, Runs], *, are_fragments: bool) -> None:
        """Keep blocks out of the pools until `end_vacating`, or until rows cannot do without them.

        Fragments are punched only then, or the file system would hand them out again one by one.
        """
        self._are_fragments = are_fragments
        self.vacating = batch

    def end_vacating(self) -> None:
        """Have `give_back` punch what was emptied."""
        self._vacated += self.vacating.items()
        self.vacating = {}

    def is_vacating(self, address: int, count: int = 1) -> bool:
        """Return whether any of `count` consecutive blocks of one file is to move. Any thread."""
        index, block = divmod(address, self._files.span)
        runs = self.vacating.get(index)
        return runs is not None and runs.overlaps(block, block + count)

    def fits_gaps(self, count: int, taken: int) -> bool:
        """Return whether a write belongs in `gap_pool`, of which its draft has `taken` some.

        It does if it is small, and at least half of it stays in one run.
        """
        pool, step = self.gap_pool, (count - 1) // 2
        first = len(pool) - taken - 1
        last = first - count + 1
        if last < 0 or count >= self._sizes.large:
            return False
        return pool[first - step] == pool[first] + step or pool[last + step] == pool[last] - step

    def take(self, count: int, from_gaps: int) -> None:
        """Remove the `count` blocks of an accepted draft from the pools."""
        del self.pool[len(self.pool) - count + from_gaps :]
        del self.gap_pool[len(self.gap_pool) - from_gaps :]

    def refill(self, tasks: Tasks) -> Task[None]:
        """Fill the pools as far as the drive has room."""
        if self.vacating:
            self._recalled |= {at for at in self._pooled_pieces if self.is_vacating(at, self.piece)}
        yield from self._refill(tasks)
        while (
            self.available < self._largest_row
            and self.is_exhausted
            and (self.vacating or self._vacated)
        ):
            self.end_vacating()
            yield from self.give_back(tasks)
            yield from self._refill(tasks)
        self.on_change()

    def _refill(self, tasks: Tasks) -> Task[None]:
        size = self._sizes.pool
        yield from self._recall(tasks)
        count = size - len(self.pool)
        if count < min(self.piece, size // 16):
            count = 0  # Each small refill could get a small extent of its own.
        found = (yield from tasks.write(self.provide, count)) if count else []
        self.pool[:0] = found
        self.is_exhausted = len(found) < count
        count = size - len(self.gap_pool)
        if self.gaps and count > 0 and self._wants_gaps(count):
            self.gap_pool += yield from tasks.write(self.provide_gaps, count)
        yield from self._recall(tasks)

    def _wants_gaps(self, lacking: int) -> bool:
        is_wasteful = self.gaps > self.piece + _TOLERATED_GAPS * self.used
        return self.is_exhausted or (is_wasteful and lacking >= self._sizes.pool // 8)

    def give_back(self, tasks: Tasks) -> Task[None]:
        """Punch some of the empty pieces. Repeat it while `has_surplus`."""
        yield from tasks.write(self._punch_surplus)
        yield from self._recall(tasks)
        self.on_change()

    def _recall(self, tasks: Tasks) -> Task[None]:
        """Take the addresses of the `_recalled` pieces out of `gap_pool`."""
        if not (pieces := self._recalled):
            return
        returned = [at for at in self.gap_pool if at & -self.piece in pieces]
        # A row that has waited for room would be refused if its blocks went away now.
        needed = self._largest_row - self.available + len(returned) if self.is_exhausted else 0
        kept, returned = returned[: max(0, needed)], returned[max(0, needed) :]
        self.gap_pool[:] = kept + [at for at in self.gap_pool if at & -self.piece not in pieces]
        self._recalled = {at & -self.piece for at in kept}
        self._pooled_pieces -= pieces
        if returned:
            yield from tasks.write(self.release, extents(returned))

    # -- at a start -------------------------------------------------------------------------

    def claim(self, taken: Extents) -> None:
        """Keep addresses out of the pools, such as those that a replayed log took."""
        for index, runs in self.stored.by_file(taken).items():
            self._out.setdefault(index, SparseMask(self._files.span)).add(runs)

    def find_leftovers(self) -> None:
        """Estimate the gaps of earlier runs, their pools included. `give_back` then counts them."""
        files = self._files
        for index, bitmap in enumerate(self.bitmaps):
            allocated = files.disk.allocated(files.segments[index][0]) // BLOCK_SIZE
            self._count_gaps(index, max(0, allocated - self._head - bitmap.used))
            # A file system that compresses may have gaps that this estimate misses.
            if self._gaps[index] or copies_on_write(files.disk):
                self._estimated.add(index)
                self._surplus[index] = (1 << files.span // self.piece) - 1
        self.keep_spare()  # First: another program may take whatever is punched.
        self._punch_surplus()
        self.keep_spare()

    def fill_pools(self) -> None:
        """Like `refill`, before there is a loop."""
        size = self._sizes.pool
        self.pool[:0] = self.provide(size - len(self.pool))
        self.is_exhausted = len(self.pool) < size
        if self._wants_gaps(size):
            self.gap_pool += self.provide_gaps(size)

    # -- handing out ------------------------------------------------------------------------

    def room(self) -> int:
        """Return the file system's free blocks above the reserve; negative if that is in use."""
        self.last_room = self._files.disk.space().free // BLOCK_SIZE - self._sizes.reserve
        return self.last_room

    def provide(self, count: int, borrow: float = 0) -> list[int]:
        """Return up to `count` addresses for `pool`; fewer on a full drive.

        `borrow`: the share of the reserve that may be used, if that gives all of them.
        """
        if not self._is_data:
            return self._gather(count)[::-1]
        if self._surplus and self.room() < 0:
            self._punch_surplus()  # The reserve gets the room first.
        found, room = self._long_gaps(count), self.room()
        if count - len(found) > room + borrow * self._sizes.reserve:
            count = len(found) + room
        found += self._gather(count - len(found), only_long=True)
        if len(found) < count and not self.gaps:  # Perhaps no further file can be made.
            found += self._gather(count - len(found))
        return found[::-1]

    def provide_gaps(self, count: int) -> list[int]:
        """Return up to `count` addresses for `gap_pool`, with the longest runs at the end."""
        runs: list[range] = []
        indexes = [index for index, gaps in self._gaps.most_common() if gaps]
        for index in indexes if self.is_exhausted else self._affordable(indexes):
            if count <= 0:
                break
            found = self._runs(index, self._find_gaps(index))
            if not self.is_exhausted:
                found = (run for run in found if not self._is_long(run))
            taken = self._take_gaps(index, found, count)
            count -= sum(map(len, taken))
            runs += taken
        runs.sort(key=len, reverse=True)
        addresses = list(chain.from_iterable(runs))
        self._pooled_pieces = {at & -self.piece for at in self.gap_pool + addresses}
        return addresses[::-1]

    def keep_spare(self) -> None:
        """Fill `spare`. It takes gaps first, so a start on a full drive gets it back."""
        for index in sorted(+self._gaps):
            if count := self.lacking_spare:
                runs = self._take_gaps(index, self._runs(index, self._find_gaps(index)), count)
                self.spare += chain.from_iterable(runs)
        self.spare += self._gather(self.lacking_spare)

    def lend(self, count: int, share: float) -> list[int]:
        """Like `provide`. If `share` is the whole reserve, `spare` makes up for what is lacking."""
        found = self.provide(count, share)
        if share >= 1 and (lacking := count - len(found)) <= len(self.spare):
            found += [self.spare.pop() for _ in range(lacking)]
        return found

    def _affordable(self, indexes: Iterable[int]) -> Iterator[int]:
        """Yield files until the caller's searches in them have cost `_MOST_CALLS`."""
        before = self._extents_read
        for calls, index in enumerate(indexes):
            if calls + (self._extents_read - before) // _EXTENTS_PER_CALL >= _MOST_CALLS:
                return
            yield index

    def _is_long(self, run: range) -> bool:
        return len(run) >= self._long or run.start == self._resume

    def _long_gaps(self, count: int) -> list[int]:
        found: list[int] = []
        candidates = sorted((+self._gaps).keys() - self._only_short_gaps)
        for index in self._affordable(n for n in candidates if self.bitmaps[n].has_long_run):
            if len(found) >= count:
                break
            runs = filter(self._is_long, self._runs(index, self._find_gaps(index)))
            found += chain.from_iterable(self._take_gaps(index, runs, count - len(found)))
            if len(found) < count:
                self._only_short_gaps.add(index)
        if found:
            self._resume = found[-1] + 1
        return found

    def _take_gaps(self, index: int, runs: Iterable[range], count: int) -> list[range]:
        taken = list(first_blocks(runs, count))
        self.claim([(run.start, run.stop) for run in taken])
        self._count_gaps(index, self._gaps[index] - sum(map(len, taken)))
        return taken

    def _gather(self, count: int, only_long: bool = False) -> list[int]:
        """Durably allocate up to `count` addresses, lowest first."""
        files, found, changed = self._files, list[int](), set[int]()
        # Each file stays open, so no further one is made while half of their room is gaps.
        may_add = not only_long or self.gaps <= self.used + self._sizes.pool
        try:
            for index in range(self._sizes.most_segments if may_add else len(self.bitmaps)):
                if len(found) >= count:
                    break
                for run in first_blocks(self._prepare(index, only_long), count - len(found)):
                    changed.add(index)
                    self._allocate(run.start, run.stop, found)
        except OSError as error:
            # Nothing was written, so a lack of memory has lost nothing: the next round goes on.
            if error.errno != errno.ENOMEM and not isinstance(
                files.health.refuse(error, "allocation"), ShortageError
            ):
                raise
        self.claim(extents(found))
        files.sync(self._first + index for index in changed)
        if self._is_data and changed:
            files.update_free_space()
            self._resume = found[-1] + 1 if found else 0
            self._only_short_gaps -= changed
            for index in changed:
                self._find_gaps(index)
        return found

    def _prepare(self, index: int, only_long: bool) -> Iterable[range]:
        """Return the free runs of a file, which is made if it is the next."""
        files, number = self._files, self._first + index
        if index == len(self.bitmaps):
            files.open_segment(number, create=True)
            self.bitmaps.append(Bitmap())
        bitmap = self.bitmaps[index]
        if only_long and not bitmap.has_long_run:
            return ()
        if bitmap.used + self._claimed(index).bit_count() == files.span - self._head:
            return ()
        if not bitmap.used:
            files.allocate(number * files.span, number * files.span + self._head)
        runs = self._runs(index, self._idle(index) & ~self._withheld(index))
        return filter(self._is_long, runs) if only_long else runs

    def _allocate(self, start: int, end: int, found: list[int]) -> None:
        """Add a run to `found`, as far as the file system has room. Raises OSError there."""
        try:
            self._files.allocate(start, end)
        except OSError as error:
            if end - start == 1 or not is_full(error):
                raise
            self._allocate(start, (start + end) // 2, found)
            self._allocate((start + end) // 2, end, found)
        else:
            found += range(start, end)

    # -- taking back ------------------------------------------------------------------------

    def record(self, taken: Extents, freed: Sequence[Sequence[int]]) -> set[int]:
        """Write the bitmaps of the next checkpoint; return the segments to sync."""
        new, gone = self.stored.by_file(taken), self.stored.by_file(freed)
        for index in sorted(new | gone):
            self.stored.change(index, new.get(index, ()), gone.get(index, ()))
            self._unclaim(index, new.get(index, ()))
        self.claim(freed)
        return {self._first + index for index in new | gone}

    def release(self, freed: Extents, wanted: int = 0) -> list[int]:
        """Let addresses be used again, which no manifest names and nobody reads.

        Returns up to `wanted` free blocks for `pool`, which saves punching them and allocating
        them again. While the reserve is in use it returns no blocks, so that their room goes back
        to the file system.
        """
        span, piece, is_in_debt = self._files.span, self.piece, self._is_data and self._debt() > 0
        for index, runs in self.stored.by_file(freed).items():
            self._unclaim(index, runs)
            if self._is_data:
                blocks = sum([end - start for start, end in runs])
                self._count_gaps(index, self._gaps[index] + blocks)
                self._only_short_gaps.discard(index)
                if is_in_debt or self.bitmaps[index].has_long_run:
                    pieces = pieces_of(runs, span, piece)
                    self._surplus[index] = self._surplus.get(index, 0) | pieces
        if not self._is_data:
            return []
        kept = self._long_gaps(wanted) if wanted > 0 and self.room() >= 0 else []
        self._punch_surplus()
        return kept[::-1]

    def _punch_surplus(self) -> None:
        """Punch empty pieces, with a bounded number of calls to the file system."""
        span, piece, calls = self._files.span, self.piece, _MOST_CALLS
        if self._vacated:
            self._punch_vacated()
        while self._surplus and calls > 0:
            index = next(iter(self._surplus))
            candidates, before = self._surplus.pop(index), self._extents_read
            runs = [
                (at, min(end, at + _MOST_PUNCHED))
                for start, end in extents(self._empty_pieces(index, candidates))
                for at in range(start, end, _MOST_PUNCHED)
            ]
            for start, end in runs[:calls]:
                fits(self._files.punch, index * span + start * piece, index * span + end * piece)
            if runs[calls:]:
                self._surplus[index] = candidates & -1 << runs[calls][0]
            else:
                calls -= self._repay_reserve(index)
            if runs or candidates.bit_count() == span // piece:
                self._find_gaps(index)
            calls -= 1 + len(runs) + (self._extents_read - before) // _EXTENTS_PER_CALL
        self.room()

    def _debt(self) -> int:
        """Return how many blocks the file system lacks to have half of the reserve free."""
        return 0 if self._files.is_btrfs else -self.room() - self._sizes.reserve // 2

    def _repay_reserve(self, index: int) -> int:
        """Punch the longest gaps of a file while there is a `_debt`; return how many.

        Packing borrows from the reserve for its shards, and stops for good unless the replicas
        that it frees pay that back (I14).
        """
        if (debt := self._debt()) <= 0:
            return 0
        gaps = self._runs(index, self._find_gaps(index))
        runs = sorted((run for run in gaps if len(run) >= _LEAST_REPAID), key=len)
        calls = 0
        while runs and debt > 0 and calls < _MOST_CALLS:
            run = runs.pop()[: _MOST_PUNCHED * self.piece]
            fits(self._files.punch, run.start, run.stop)
            debt, calls = debt - len(run), calls + 1
        if calls:
            before = self._gaps[index]
            self._find_gaps(index)
            if self._gaps[index] < before:
                self._surplus.setdefault(index, 0)  # The next call goes on.
        return calls

    def _punch_vacated(self) -> None:
        """Punch some of the emptied fragments. They are small, but adjoin on the drive."""
        (index, vacated), span = self._vacated[0], self._files.span
        if self._are_fragments:
            idle = self._idle(index)
            self._emptied = self._emptied or self._find_emptied(index, vacated, idle)
            for run in self._emptied[-_MOST_CALLS:]:
                # A pool may have got a hole of this run since it was found.
                if not ~idle >> run.start & (1 << len(run)) - 1:
                    fits(self._files.punch, index * span + run.start, index * span + run.stop)
            del self._emptied[-_MOST_CALLS:]
        if not self._emptied:
            self._surplus[index] = (1 << span // self.piece) - 1
            self._only_short_gaps.discard(index)
            del self._vacated[0]

    def _find_emptied(self, index: int, vacated: Runs, idle: int) -> list[range]:
        """Return runs of a file's blocks. One run covers fragments with only holes between them."""
        allocated = mask_of(self._files.layout(index), self._files.span)
        emptied = mask_of(vacated, self._files.span) & idle & allocated
        self._count_gaps(index, (idle & allocated & ~emptied).bit_count())
        digits, runs = f"{emptied:b}"[::-1], runs_in(emptied | idle & ~allocated)
        parts = (run[at : at + self.piece] for run in runs for at in range(0, len(run), self.piece))
        return [run for run in parts if "1" in digits[run.start : run.stop]]

    def _empty_pieces(self, index: int, candidates: int) -> Iterator[int]:
        """Yield the candidates that can be punched, and recall those that `gap_pool` pins."""
        bitmap, piece = self.stored.load(index), self.piece
        claimed = self._claimed(index).to_bytes(len(bitmap), "little")
        empty = bytes(piece // 8)
        for number in range(-(-self._head // piece), candidates.bit_length()):
            if candidates >> number & 1 and bitmap.startswith(empty, number * piece // 8):
                start = index * self._files.span + number * piece
                if self._are_fragments and self.is_vacating(start, piece):
                    continue
                if claimed.startswith(empty, number * piece // 8):
                    yield number
                elif start in self._pooled_pieces:
                    self._recalled.add(start)

    def _unclaim(self, index: int, runs: Extents) -> None:
        if out := self._out.get(index):
            out.discard(runs)
            if not out:
                del self._out[index]

    # -- bitmaps ----------------------------------------------------------------------------

    def free_runs(self, index: int) -> Iterator[range]:
        """Return the addresses of a file that are free by the last checkpoint."""
        return self._runs(index, self._free(index))

    def _free(self, index: int) -> int:
        body = (1 << self._files.span) - (1 << self._head)
        return body & ~int.from_bytes(self.stored.load(index), "little")

    def _claimed(self, index: int) -> int:
        out = self._out.get(index)
        return out.mask() if out else 0

    def _idle(self, index: int) -> int:
        """Return a mask of the blocks of a file that may be handed out."""
        return self._free(index) & ~self._claimed(index)

    def _find_gaps(self, index: int) -> int:
        """Return a mask of the gaps of a file that rows may have, and count all of them anew."""
        layout = self._files.layout(index)
        self._extents_read += len(layout)
        gaps = self._idle(index) & mask_of(layout, self._files.span)
        self._count_gaps(index, gaps.bit_count())
        self._estimated.discard(index)
        return gaps & ~self._withheld(index)

    def _withheld(self, index: int) -> int:
        runs = self.vacating.get(index) or dict(self._vacated).get(index)
        return mask_of(runs, self._files.span) if runs else 0

    def gaps_by_piece(self, index: int) -> Iterator[tuple[int, int]]:
        """Yield each piece's first address and free allocated blocks, as a hint for any thread."""
        span, piece = self._files.span, self.piece
        gaps = mask_of(self._files.layout(index), span)
        # The bitmap still shows blocks as free that were written since the last checkpoint.
        if claimed := self._claimed(index):
            pooled = [at for at in self.gap_pool.copy() if at // span == index]
            gaps &= ~claimed | mask_of(extents(pooled), span)
        if bitmap := self.stored.read(index):
            gaps &= ~int.from_bytes(bitmap, "little")
            digits = f"{gaps:b}"[::-1]
            for at in range(self._head + -self._head % piece, span, piece):
                yield index * span + at, digits.count("1", at, at + piece)

    def _count_gaps(self, index: int, count: int) -> None:
        self.gaps += count - self._gaps[index]
        self._gaps[index] = count

    def _runs(self, index: int, mask: int) -> Iterator[range]:
        return runs_in(mask, (self._first + index) * self._files.span)
