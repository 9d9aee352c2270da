"""Reading a stored map from any source of objects. Nothing is cached here.

Always holds: a short answer is an error, never holes (I3).

A map is given by `layer`, under which its objects are stored, and `maps`, whose bit i is set when
map object i exists. Pages are numbered through the whole map. Every function raises SheepError:
that of the source, or ProtocolError.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Protocol

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    MAP_ENTRIES_PER_BLOCK,
    MAP_ENTRIES_PER_OBJECT,
    OBJECT_SIZE,
    describe_oid,
    index_of,
    is_map_object,
    layer_of,
    map_object,
)
from sheepfs.core.map_page import PAGES_PER_OBJECT, owned, parse_pages
from sheepfs.core.runs import bit_ranges, set_bits

PAGES_AT_ONCE = 64
BITMAP_SIZE = BLOCKS_PER_OBJECT // 8


class Objects(Protocol):
    """Reads objects from any member that has them (`ObjectReader`)."""

    async def fetch(self, oid: int, offset: int, length: int) -> bytes:
        """Read; raises SheepError when no member has a good copy."""
        ...

    async def extents(self, oid: int) -> bytes:
        """Return the 128-byte bitmap of the object's blocks that may hold data."""
        ...


async def filled_blocks(objects: Objects, oid: int) -> int:
    """Return a bit for each block of an object that may hold data."""
    data = await objects.extents(oid)
    if len(data) != BITMAP_SIZE:
        raise ProtocolError(f"{describe_oid(oid)}: a bitmap of {len(data)} bytes")
    return int.from_bytes(data, "little")


async def read_pages(objects: Objects, layer: int, first: int, count: int) -> bytes:
    """Read neighbouring pages of one map object, which exists."""
    offset, length = first * BLOCK_SIZE, count * BLOCK_SIZE
    oid = map_object(layer, offset // OBJECT_SIZE)
    data = await objects.fetch(oid, offset % OBJECT_SIZE, length)
    if len(data) != length:
        raise ProtocolError(f"{describe_oid(oid)}: {len(data)} bytes instead of {length}")
    return data


async def page_runs(objects: Objects, layer: int, number: int) -> list[tuple[int, int]]:
    """Return the `first` and `count` of the reads that cover all entries of map object `number`."""
    filled = await filled_blocks(objects, map_object(layer, number))
    return [
        (number * PAGES_PER_OBJECT + page, min(PAGES_AT_ONCE, end - page))
        for start, end in bit_ranges(filled)
        for page in range(start, end, PAGES_AT_ONCE)
    ]


async def stored_entries(
    reader: Objects, map_layer: int, maps: int
) -> AsyncIterator[tuple[int, int]]:
    """Yield (index, owning layer) of all entries, in order."""
    for number in set_bits(maps):
        for first, count in await page_runs(reader, map_layer, number):
            owners = parse_pages(await read_pages(reader, map_layer, first, count))
            for entry in owned(owners, first * MAP_ENTRIES_PER_BLOCK):
                yield entry


async def stored_layers(reader: Objects, map_layer: int, maps: int) -> set[int]:
    """Return the layers that a map names."""
    layers: set[int] = set()
    for number in set_bits(maps):
        for first, count in await page_runs(reader, map_layer, number):
            layers.update(parse_pages(await read_pages(reader, map_layer, first, count)))
    return layers - {0}


def entry_holder(layer: int, maps: int, oid: int) -> int | None:
    """Return the map object that `is_named` reads; None if it needs none."""
    number = index_of(oid) // MAP_ENTRIES_PER_OBJECT
    return map_object(layer, number) if maps >> number & 1 and not is_map_object(oid) else None


async def is_named(objects: Objects, layer: int, maps: int, oid: int) -> bool:
    """Return whether a map names an object: a data object, or a map object of its own."""
    index = index_of(oid)
    if entry_holder(layer, maps, oid) is None:
        return is_map_object(oid) and layer_of(oid) == layer and bool(maps >> index & 1)
    page, entry = divmod(index, MAP_ENTRIES_PER_BLOCK)
    return parse_pages(await read_pages(objects, layer, page, 1))[entry] == layer_of(oid)
