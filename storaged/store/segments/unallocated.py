"""Blocks of lost segments for which the file system has no room yet.

Always holds:
- No accepted row writes to such a block, because its replay would fail on a full drive (S7).
- Allocating them leaves half of the reserve, unless their row may borrow more (I14).
- Nothing is stored: each start finds them again, as long as the superblock names the segment.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from sheepfs.core.errors import NoSpaceError
from storaged.store.segments.files import Files, extents
from storaged.store.segments.masks import first_blocks, mask_of, runs_in
from storaged.store.segments.space import Space
from storaged.store.segments.tasks import Task, Tasks

_RESERVE_SHARE = 1 / 2


class UnallocatedError(NoSpaceError):
    """A row would write to `addresses`, which have to be allocated first."""

    def __init__(self, addresses: list[int]) -> None:
        super().__init__("the drive has no room for the blocks of a lost segment")
        self.addresses = addresses


class Unallocated:
    """The blocks that are in use, but are holes in their files."""

    def __init__(self, files: Files, space: Space, reserve_blocks: int) -> None:
        self._files = files
        self._space = space
        self._reserve_blocks = reserve_blocks
        self.masks: dict[int, int] = {}
        """Segment -> a bit for each such block. No mask is 0."""

    def allocate_at_start(self, addresses: set[int]) -> None:
        """Allocate lost blocks, or remember those that have no room. Blocks; the caller syncs."""
        if addresses and not self._allocate(addresses, 0):
            for index, mask in self._masks_of(addresses):
                if holes := mask & ~mask_of(self._files.layout(index), self._files.span):
                    self.masks[index] = self.masks.get(index, 0) | holes

    def check(self, addresses: Iterable[int]) -> None:
        """Raise UnallocatedError if any of these blocks has no room."""
        span = self._files.span
        if holes := [at for at in addresses if self.masks.get(at // span, 0) >> at % span & 1]:
            raise UnallocatedError(holes)

    def allocate(self, tasks: Tasks, addresses: list[int], borrow: float) -> Task[None]:
        """Durably allocate the blocks that a row waits for, if the drive has room now."""
        if (yield from tasks.write(self._allocate, set(addresses), borrow)):
            files = self._space.stored.by_file(extents(addresses))
            yield from tasks.write(self._files.sync, files)
            self.forget(addresses)

    def allocate_some(self, tasks: Tasks, most: int) -> Task[None]:
        """Allocate up to `most` blocks above the reserve, since no repair may ever write them."""
        if self.masks:
            index, mask = next(iter(self.masks.items()))
            runs = runs_in(mask, index * self._files.span)
            count = min(most, (yield from tasks.write(self._space.room)))
            if addresses := [at for run in first_blocks(runs, count) for at in run]:
                yield from self.allocate(tasks, addresses, 0)

    def forget(self, addresses: Iterable[int]) -> None:
        """Stop guarding blocks that have been allocated or freed."""
        span = self._files.span
        for index, mask in self._masks_of(at for at in addresses if at // span in self.masks):
            if left := self.masks.pop(index) & ~mask:
                self.masks[index] = left

    def _allocate(self, addresses: set[int], borrow: float) -> bool:
        room = self._space.room() + max(borrow, _RESERVE_SHARE) * self._reserve_blocks
        return len(addresses) <= room and self._space.stored.allocate_again(addresses)

    def _masks_of(self, addresses: Iterable[int]) -> Iterator[tuple[int, int]]:
        for index, runs in self._space.stored.by_file(extents(addresses)).items():
            yield index, mask_of(runs, self._files.span)
