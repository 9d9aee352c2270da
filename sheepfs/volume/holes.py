"""SEEK_DATA and SEEK_HOLE, answered from a VDI's map and the block bitmaps of a few objects.

QEMU serves nothing while it waits for a seek, so a seek must not ask for every object on its way.

Always holds:
- What is reported as a hole reads as zeros. An object whose bitmap is not read counts as data.
- Every hole in the map is reported. Smaller holes are found in the object where the seek begins, in
  the next two, and in the last object before a hole in the map.
- SEEK_HOLE at an offset that SEEK_DATA has returned moves on, so no range of data is empty.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    OBJECT_SIZE,
    data_object,
    object_count,
)
from sheepfs.runtime.tasks import gather
from sheepfs.volume.vdimap import VdiMap

Extents = Callable[[int], Awaitable[bytes]]
"""Object id -> the 128-byte bitmap of its blocks that may hold data."""

EMPTY_OBJECTS = 4
"""SEEK_DATA skips at most this many objects that the map names but that hold only zeros."""
HOLE_SAMPLES = (1, 2, 4, 8, 16, 64, 256, 1024)
"""Distances, in objects, at which SEEK_HOLE samples bitmaps. Without samples, one full object would
hide the holes of all thinly written objects behind it, and `cp` would fill them with zeros."""
_FULL = (1 << BLOCKS_PER_OBJECT) - 1


async def seek(
    vdi_map: VdiMap, extents_of: Extents, size: int, offset: int, *, data: bool
) -> int | None:
    """Return the next offset in [`offset`, `size`) that may be data (or is a hole), or None.

    Blocks of 4 KiB decide; a block of zeros may count as either. An object that is being created is
    a hole still.

    Raises:
        SheepError: a map page cannot be read, or the reader was fenced.
    """
    if offset >= size:
        return None
    search = _Search(vdi_map, extents_of, object_count(size))
    found = await (search.next_data(offset) if data else search.next_hole(offset))
    return found if found < size else None


@dataclass
class _Search:
    """A seek among the first `end` objects. If it finds nothing, it returns where they end."""

    map: VdiMap
    extents_of: Extents
    end: int

    async def next_data(self, offset: int) -> int:
        index, empty = offset // OBJECT_SIZE, 0
        while (index := await self.map.next_object(index, self.end)) < self.end:
            if index not in self.map.creating:
                bitmap = await self._bitmap(index)
                if (found := _first_set(bitmap, index, offset)) is not None:
                    return found
                empty += 1
                if empty > EMPTY_OBJECTS:
                    break
            index += 1
        return index * OBJECT_SIZE

    async def next_hole(self, offset: int) -> int:
        first = offset // OBJECT_SIZE
        bitmap = await self._bitmap(first)
        is_empty = not bitmap and self.map.get(first) and first not in self.map.creating
        if is_empty and offset % OBJECT_SIZE == 0 and first >= EMPTY_OBJECTS:
            return offset + BLOCK_SIZE  # `next_data` may have given up here, and called it data.
        if (found := _first_set(_FULL ^ bitmap, first, offset)) is not None:
            return found
        stop = await self.map.next_hole(first + 1, self.end)
        samples = {min(first + distance, stop - 1) for distance in (*HOLE_SAMPLES, stop)}
        for index, bitmap in await gather(self._bitmap, sorted(samples - {first})):
            if (found := _first_set(_FULL ^ bitmap, index, offset)) is not None:
                return found
        return stop * OBJECT_SIZE

    async def _bitmap(self, index: int) -> int:
        """Return a bit for each block of an object that may hold data."""
        while (layer := self.map.get(index)) is None:
            await self.map.load(index)
        if not layer or index in self.map.creating:
            return 0
        try:
            return int.from_bytes(await self.extents_of(data_object(layer, index)), "little")
        except (CorruptError, ObjectNotFoundError):
            return _FULL  # Missing is never a hole (I3). Reading the object reports the damage.


def _first_set(bitmap: int, index: int, offset: int) -> int | None:
    """Return the first offset >= `offset` in a block of object `index` whose bit is set."""
    base = index * OBJECT_SIZE
    first = max(offset - base, 0) // BLOCK_SIZE
    rest = bitmap >> first
    if not rest:
        return None
    return max(offset, base + (first + (rest & -rest).bit_length() - 1) * BLOCK_SIZE)
