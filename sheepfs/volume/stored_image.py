"""A read-only view of one stored map: a snapshot, or a VDI as it was last flushed.

Always holds:
- Missing is never zeros (I3): only the map, and the bitmap of its map objects, make a hole.
- Memory is bounded whatever the size: map pages are read run by run and forgotten.
- `changes` may name a range that is equal, and leaves out none that differs: two blocks count as
  equal when their 64-bit checksums are.

A snapshot's objects are frozen. A VDI's open layer can change during the read, so take a snapshot
first for a consistent view.
"""

from __future__ import annotations

import re
from array import array
from collections import OrderedDict, defaultdict
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from operator import ne
from typing import Protocol, TypeVar

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    MAP_ENTRIES_PER_BLOCK,
    MAP_ENTRIES_PER_OBJECT,
    OBJECT_SIZE,
    data_object,
    describe_oid,
    map_object,
    object_count,
    split,
)
from sheepfs.core.map_page import parse_pages
from sheepfs.core.runs import bit_ranges, runs
from sheepfs.core.stored_map import Objects, filled_blocks, read_pages
from sheepfs.runtime.tasks import gather

IN_FLIGHT = 8
"""Objects asked for at the same time."""
_PAGES_PER_RUN = 16
_RUN_SIZE = _PAGES_PER_RUN * BLOCK_SIZE
_RUN_ENTRIES = _PAGES_PER_RUN * MAP_ENTRIES_PER_BLOCK
"""Map entries read at once: 64 KiB, the map of 32 GiB."""
_RUNS_KEPT = 16
_EMPTY_RUN = array("Q", bytes(_RUN_SIZE))
_ZERO_SUMS = array("Q", bytes(8 * BLOCKS_PER_OBJECT))
_Place = TypeVar("_Place")


class SummedObjects(Objects, Protocol):
    """Also provides checksums (`ObjectReader`)."""

    async def sums(self, oid: int) -> bytes:
        """Return the checksums of the object's 1,024 blocks, u64 little-endian; 0 is zeros."""
        ...

    async def try_blocks(self, oid: int, offsets: Sequence[int]) -> dict[int, bytes]:
        """Return by offset those of the blocks that are to be had at once."""
        ...


@dataclass(frozen=True, slots=True)
class Change:
    """A range [start, end) in bytes that may differ; it reads as zeros when not `is_data`."""

    start: int
    end: int
    is_data: bool


class Image:
    """Reads what one map names.

    Args:
        objects: where objects are read.
        size: bytes of the image.
        map_layer: the layer id under which its map objects are stored.
        maps: bit i is set when map object i exists.
    """

    def __init__(self, objects: SummedObjects, size: int, map_layer: int, maps: int) -> None:
        self.size = size
        self._objects = objects
        self._map_layer = map_layer
        self._maps = maps
        self._runs: OrderedDict[int, array[int]] = OrderedDict()
        self._map_extents: tuple[int, int] = (-1, 0)

    # -- bytes ------------------------------------------------------------------------------

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to the end of the image.

        Raises:
            SheepError: no member can give an object.
        """
        length = min(length, self.size - offset)
        if length <= 0:
            return b""
        pieces = list(split(offset, length))
        if len(pieces) == 1:
            return await self._read_piece(pieces[0])
        parts = []
        for first in range(0, len(pieces), IN_FLIGHT):
            batch = await gather(self._read_piece, pieces[first : first + IN_FLIGHT])
            parts += [data for _, data in batch]
        return b"".join(parts)

    async def try_blocks(self, offsets: Iterable[int]) -> dict[int, bytes]:
        """Read scattered whole blocks in few requests; `read` those that the result lacks."""
        wanted: dict[int, list[int]] = defaultdict(list)
        for offset in offsets:
            if offset + BLOCK_SIZE <= self.size:
                wanted[offset // OBJECT_SIZE].append(offset % OBJECT_SIZE)

        async def fetch(index: int) -> dict[int, bytes]:
            if not (layer := await self.owner(index)):
                return {}
            return await self._objects.try_blocks(data_object(layer, index), wanted[index])

        found = await gather(fetch, list(wanted))
        return {n * OBJECT_SIZE + at: data for n, some in found for at, data in some.items()}

    async def _read_piece(self, piece: tuple[int, int, int]) -> bytes:
        index, within, length = piece
        layer = await self.owner(index)
        if not layer:
            return bytes(length)
        return await self._objects.fetch(data_object(layer, index), within, length)

    # -- data and holes ---------------------------------------------------------------------

    async def extents(self) -> AsyncGenerator[tuple[int, int], None]:
        """Yield the ranges [start, end) in bytes that may hold data, in order and not touching."""
        open_start = open_end = 0
        async with aclosing(self.bitmaps()) as found:
            async for index, bitmap in found:
                for first, stop in bit_ranges(bitmap):
                    start, end = self._clamp(index, first, stop)
                    if start >= end:
                        continue
                    if start != open_end:
                        if open_end > open_start:
                            yield open_start, open_end
                        open_start = start
                    open_end = end
        if open_end > open_start:
            yield open_start, open_end

    async def bitmaps(self, start: int = 0) -> AsyncGenerator[tuple[int, int], None]:
        """Yield (index, bitmap) of the objects that the map names, from index `start` on.

        A bit is set for each of an object's blocks that may hold data, also beyond the size.
        """
        async with aclosing(_batches(self._owned(start))) as batches:
            async for batch in batches:
                for (index, _), bitmap in await gather(self._extents_of, batch):
                    yield index, bitmap

    async def _extents_of(self, place: tuple[int, int]) -> int:
        index, layer = place
        oid = data_object(layer, index)
        return await filled_blocks(self._objects, oid)

    async def _owned(self, start: int) -> AsyncGenerator[tuple[int, int], None]:
        """Yield (index, owner) of the objects that the map names, in order from `start` on."""
        end = object_count(self.size)
        for first in _runs_of(start, end):
            if not self._has_map(first):
                continue
            run = await self._run(first // _RUN_ENTRIES)
            if run is _EMPTY_RUN:
                continue
            for i in range(max(start - first, 0), min(_RUN_ENTRIES, end - first)):
                if run[i]:
                    yield first + i, run[i]

    # -- changes ----------------------------------------------------------------------------

    async def changes(self, older: Image) -> AsyncGenerator[Change, None]:
        """Yield the ranges that may differ from `older`, in order, up to this image's size.

        Beyond its end `older` counts as zeros. Objects that both maps name are equal without
        being asked for; of others the checksums are compared, no data is read.
        """
        pending: Change | None = None
        async with aclosing(self.sums_beside(older)) as found:
            async for index, new, old in found:
                for change in self.changes_in(index, new, old):
                    start, end, is_data = change.start, change.end, change.is_data
                    if pending and pending.end == start and pending.is_data == is_data:
                        start = pending.start
                    elif pending:
                        yield pending
                    pending = Change(start, end, is_data)
        if pending:
            yield pending

    def changes_in(self, index: int, new: array[int], old: array[int]) -> Iterator[Change]:
        """Yield the ranges of an object in which two tables differ, up to this image's size."""
        for first, stop, is_data in _differences(new, old) if new != old else ():
            start, end = self._clamp(index, first, stop)
            if start < end:
                yield Change(start, end, is_data)

    async def indexes(self, older: Image | None = None) -> AsyncGenerator[int, None]:
        """Yield the objects that may differ from `older`, or from zeros, unordered and not unique.

        Beyond its end, each image counts as zeros.
        """
        start = 0
        if older is not None:
            async with aclosing(self._differing(older)) as places:
                async for index, _, _ in places:
                    yield index
            if older.size == self.size:
                return
            start = min(self.size, older.size) // OBJECT_SIZE
        for image in (self, older) if older else (self,):
            async with aclosing(image._owned(start)) as owned:
                async for index, _ in owned:
                    yield index

    async def table(self, index: int) -> bytes:
        """Return an object's checksums, as `SummedObjects.sums` does; also those of a hole."""
        return (await self._sums(await self.owner(index), index)).tobytes()

    async def sums_beside(
        self, older: Image, start: int = 0
    ) -> AsyncGenerator[tuple[int, array[int], array[int]], None]:
        """Yield (index, checksums here, those in `older`) of objects that may differ.

        They come in order, from index `start` on. Each block has a checksum, also beyond the size;
        0 is zeros.
        """
        async with aclosing(_batches(self._differing(older, start))) as batches:
            async for batch in batches:
                for (index, _, _), (new, old) in await gather(self._sums_of_both, batch):
                    yield index, new, old

    async def is_same_map(self, other: Image) -> bool:
        """Return whether both maps name the same objects, as before the first write to either."""
        if self.size != other.size:
            return False
        async with aclosing(self._differing(other)) as places:
            async for _ in places:
                return False
        return True

    async def _differing(
        self, older: Image, start: int = 0
    ) -> AsyncGenerator[tuple[int, int, int], None]:
        """Yield (index, owner here, owner in `older`) where the two maps differ, in order."""
        end = object_count(self.size)
        older_end = object_count(older.size)
        for first in _runs_of(start, end):
            if not (self._has_map(first) or older._has_map(first)):
                continue
            new = await self._run(first // _RUN_ENTRIES)
            old = _EMPTY_RUN
            if first < older_end:
                old = await older._run(first // _RUN_ENTRIES)
            if new == old:
                continue
            for i in range(max(start - first, 0), min(_RUN_ENTRIES, end - first)):
                if new[i] != old[i]:
                    yield first + i, new[i], old[i]

    async def _sums_of_both(self, place: tuple[int, int, int]) -> tuple[array[int], array[int]]:
        index, new, old = place
        return await self._sums(new, index), await self._sums(old, index)

    async def _sums(self, layer: int, index: int) -> array[int]:
        if not layer:
            return _ZERO_SUMS
        oid = data_object(layer, index)
        sums = await self._objects.sums(oid)
        if len(sums) != 8 * BLOCKS_PER_OBJECT:
            raise ProtocolError(f"{describe_oid(oid)}: {len(sums)} bytes of checksums")
        return array("Q", sums)  # only compared: their byte order does not matter

    def _clamp(self, index: int, first: int, stop: int) -> tuple[int, int]:
        """Blocks [first, stop) of an object as bytes of the image, cut at its size."""
        base = index * OBJECT_SIZE
        return base + first * BLOCK_SIZE, min(base + stop * BLOCK_SIZE, self.size)

    # -- the map ----------------------------------------------------------------------------

    def _has_map(self, index: int) -> bool:
        return bool(self._maps >> index // MAP_ENTRIES_PER_OBJECT & 1)

    async def owner(self, index: int) -> int:
        """Return the layer that owns object `index`; 0: it is a hole. Raises SheepError."""
        if not self._has_map(index):
            return 0
        return (await self._run(index // _RUN_ENTRIES))[index % _RUN_ENTRIES]

    async def _run(self, number: int) -> array[int]:
        """Return the map entries of a run; `_EMPTY_RUN` itself when it holds nothing."""
        run = self._runs.get(number)
        if run is None:
            run = await self._load_run(number)
            self._runs[number] = run
            if len(self._runs) > _RUNS_KEPT:
                self._runs.popitem(last=False)
        else:
            self._runs.move_to_end(number)
        return run

    async def _load_run(self, number: int) -> array[int]:
        map_index, within = divmod(number * _RUN_ENTRIES, MAP_ENTRIES_PER_OBJECT)
        if not self._maps >> map_index & 1:
            return _EMPTY_RUN
        page = within // MAP_ENTRIES_PER_BLOCK
        oid = map_object(self._map_layer, map_index)
        if self._map_extents[0] != map_index:
            self._map_extents = map_index, await filled_blocks(self._objects, oid)
        if not self._map_extents[1] >> page & (1 << _PAGES_PER_RUN) - 1:
            return _EMPTY_RUN
        first = number * _PAGES_PER_RUN
        run = parse_pages(await read_pages(self._objects, self._map_layer, first, _PAGES_PER_RUN))
        return run if any(run) else _EMPTY_RUN


def _runs_of(start: int, end: int) -> range:
    """Return the first index of each run of map entries that has some of [start, end)."""
    return range(start - start % _RUN_ENTRIES, end, _RUN_ENTRIES)


def _differences(new: array[int], old: array[int]) -> Iterator[tuple[int, int, bool]]:
    """Yield the runs [first, stop) of blocks whose checksums differ, and whether they hold data."""
    if old == _ZERO_SUMS and all(new):
        yield 0, len(new), True
        return
    for found in re.finditer(b"\1\1*", bytes(map(ne, new, old))):
        start, end = found.span()
        for first, stop, is_data in runs(new[start:end], bool):
            yield start + first, start + stop, is_data


async def _batches(places: AsyncGenerator[_Place]) -> AsyncGenerator[list[_Place]]:
    batch: list[_Place] = []
    async with aclosing(places):
        async for place in places:
            batch.append(place)
            if len(batch) == IN_FLIGHT:
                yield batch
                batch = []
    if batch:
        yield batch
