"""Free space on btrfs, which gives an extent's room back only when all of it is punched.

Always holds:
- Segments are allocated and punched in aligned extents of 1 MiB, so no room is lost to a punch.
- The free blocks of an extent in use, its *gaps*, count as room, and can be had on a full drive.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.segments.files import extents
from storaged.segments.space import Space

EXTENT = 256
_BYTES = EXTENT // 8
_NO_GAPS = bytes(_BYTES), b"\xff" * _BYTES


class ExtentSpace(Space):
    """For data: pages are never punched."""

    def provide(self, count: int, borrow: float = 0) -> list[int]:
        self._count_gaps()
        # Gaps scatter the data, so they come first only when they waste much.
        is_wasteful = self.gaps > EXTENT + sum([each.used for each in self.bitmaps]) // 8
        found = self._from_gaps(count) if is_wasteful or borrow else []
        if new := super().provide(count - len(found), borrow):
            # `statfs` shows new extents only after a commit, so the reserve would be used up.
            self._files.health.sync_all(self._files.disk.syncfs)
            found = new + found
        found = self._from_gaps(count - len(found)) + found
        self._count_gaps()
        return found

    def _from_gaps(self, count: int) -> list[int]:
        found = self._gather(min(count, self.gaps), len(self.bitmaps), self._gap_runs)
        self._files.sync({start // self._files.span for start, _ in extents(found)})
        return found[::-1]

    def _gap_runs(self, index: int) -> Iterator[range]:
        bitmap, first = self._load(index), index * self._files.span
        for at in range(0, self._files.span // 8, _BYTES):
            if (piece := bitmap[at : at + _BYTES]) not in _NO_GAPS:
                bits = int.from_bytes(piece, "little")
                for block in range(max(8 * at, self._head), 8 * at + EXTENT):
                    if not bits >> block % EXTENT & 1:
                        yield range(first + block, first + block + 1)

    def _count_gaps(self) -> None:
        files, blocks = self._files, -len(self._out)
        for index, bitmap in enumerate(self.bitmaps):
            allocated = files.disk.allocated(files.segments[index][0]) // BLOCK_SIZE
            blocks += max(0, allocated - bitmap.used - self._head)
        self.gaps = max(0, blocks)

    def _set_aside(self, start: int, end: int) -> None:
        for at in range(start - start % EXTENT, end, EXTENT):
            self._files.allocate(at, at + EXTENT)

    def _punch(self, runs: Iterable[range]) -> None:
        span, load = self._files.span, lru_cache(1)(self._load)
        touched = {at for run in runs for at in range(run.start // EXTENT, -(-run.stop // EXTENT))}
        for start in map(EXTENT.__mul__, sorted(touched)):
            index, block = divmod(start, span)
            extent = range(start, start + EXTENT)
            is_free = load(index).startswith(_NO_GAPS[0], block // 8)
            if block >= self._head and is_free and self._out.isdisjoint(extent):
                super()._punch([extent])

    def release(self, freed: Iterable[int], wanted: int = 0) -> list[int]:
        kept = super().release(freed, wanted)
        self._count_gaps()
        return kept
