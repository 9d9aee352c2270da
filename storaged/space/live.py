"""Which objects of a family may be reclaimed: pure bookkeeping over maps and inventories.

Always holds:
- Only objects of frozen layers are ever called dead: nobody writes to these, and references to
  them are only copied from live maps or removed (docs/internals/snapshots.md).
- A map object is live while a record names its layer as a map.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Container, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import NamedTuple

from xxhash import xxh3_128_digest

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    MAP_ENTRIES_PER_BLOCK,
    MAX_OBJECTS,
    index_of,
    is_map_object,
    layer_of,
)
from sheepfs.core.map_page import owned, parse_pages
from sheepfs.core.runs import bit_ranges
from sheepfs.core.wire import MAX_RANGES, Buffer

PAGES_REMEMBERED = 4096


class Indexes:
    """A set of object indexes, kept as one bitmap for each map page: fast for large sets."""

    def __init__(self, pages: Mapping[int, int] | None = None) -> None:
        """Begin with the bits of some pages."""
        self._pages = dict(pages or {})

    def __contains__(self, index: int) -> bool:
        page, entry = divmod(index, MAP_ENTRIES_PER_BLOCK)
        return bool(self._pages.get(page, 0) >> entry & 1)

    def add(self, page: int, bits: int) -> None:
        """Add index i of a page for each bit i that is set."""
        self._pages[page] = self._pages.get(page, 0) | bits

    def ranges(self) -> list[tuple[int, int]]:
        """Return the half-open ranges that cover exactly the indexes, in order."""
        found: list[tuple[int, int]] = []
        for page in sorted(self._pages):
            base = page * MAP_ENTRIES_PER_BLOCK
            for start, end in bit_ranges(self._pages[page]):
                first = base + start
                if found and found[-1][1] == first:
                    first = found.pop()[0]
                found.append((first, base + end))
        return found


class Live:
    """The references of all maps of a family: layer -> indexes of live data objects."""

    def __init__(self, among: Container[int] | None = None) -> None:
        """`among`: keep only the indexes of these layers."""
        self._among = among
        self.indexes: dict[int, Indexes] = {}
        self._seen: dict[tuple[int, bytes], tuple[int, ...]] = {}

    def add_page(self, number: int, page: Buffer) -> tuple[int, ...]:
        """Take page `number` (512 entries) of some map; equal pages cost only their hash.

        Returns the layers that it names.
        Raises ProtocolError: it is not a page, or has an invalid layer.
        """
        if len(page) != BLOCK_SIZE:
            raise ProtocolError(f"a map page of {len(page)} bytes")
        key = (number, xxh3_128_digest(page))
        if key in self._seen:
            return self._seen[key]
        owners = parse_pages(page)
        layers = tuple(set(owners) - {0})
        bits = {layer: 0 for layer in layers if self._among is None or layer in self._among}
        for entry, layer in owned(owners, 0) if bits else ():
            if layer in bits:
                bits[layer] |= 1 << entry
        for layer, named in bits.items():
            self.indexes.setdefault(layer, Indexes()).add(number, named)
        if len(self._seen) >= PAGES_REMEMBERED:
            self._seen.clear()
        self._seen[key] = layers
        return layers


class Order(NamedTuple):
    """The instruction to every node for one layer: keep these objects, remove the rest.

    It covers the indexes in [start, end): the whole layer, unless more ranges are in use than fit
    into one request.
    """

    layer: int
    live: list[tuple[int, int]]
    """Index ranges [start, end) of data objects that are in use."""
    keep_maps: bool
    start: int = 0
    end: int = MAX_OBJECTS

    @property
    def is_whole(self) -> bool:
        """Whether it covers the whole layer."""
        return (self.start, self.end) == (0, MAX_OBJECTS)

    def parts(self) -> Iterator[Order]:
        """Split into equivalent orders that each fit into one request."""
        starts = [live[0] for live in self.live[MAX_RANGES::MAX_RANGES]]
        for number, (start, end) in enumerate(pairwise([self.start, *starts, self.end])):
            first = number * MAX_RANGES
            live = self.live[first : first + MAX_RANGES]
            yield self._replace(live=live, start=start, end=end)


@dataclass(frozen=True)
class Family:
    """What etcd says of a family, at one revision.

    Attributes:
        layers: all that were created and not forgotten.
        open: `layer` and `next` of every VDI (also of those in the trash).
        maps: layer ids under which maps are stored that a record names.
        building: layers whose map is being made.
    """

    layers: Set[int]
    open: Set[int]
    maps: Set[int]
    building: Set[int] = field(default_factory=frozenset)


class References(NamedTuple):
    """What all maps of a family were seen to name."""

    family: Family
    live: Mapping[int, Indexes]
    """Layer -> indexes of data objects."""

    def may_name(self, oid: int) -> bool:
        """Return whether a map names an object, or may do so since the maps were read.

        What is made in an open layer afterwards is another object, though its id is the same.
        """
        layer = layer_of(oid)
        if layer in self.family.building:
            return True
        if is_map_object(oid):
            return layer in self.family.maps or layer in self.family.open
        return layer in self.live and index_of(oid) in self.live[layer]


def orders(family: Family, live: Mapping[int, Indexes]) -> list[Order]:
    """Return what may be done now; layers that take writes or are being made are left alone."""
    return [
        part
        for layer in sorted(family.layers)
        if layer not in family.open and layer not in family.building
        for part in Order(
            layer, live[layer].ranges() if layer in live else [], layer in family.maps
        ).parts()
    ]


def is_forgettable(order: Order) -> bool:
    """Return whether a layer is of no use to anyone once its objects are gone."""
    return order.is_whole and not order.live and not order.keep_maps


class LiveIndexes:
    """Index ranges with a fast membership test."""

    def __init__(self, ranges: Sequence[tuple[int, int]]) -> None:
        self._ranges = sorted(ranges)
        self._starts = [start for start, _ in self._ranges]
        self._ends = list(accumulate((end for _, end in self._ranges), max))

    def __contains__(self, index: int) -> bool:
        place = bisect_right(self._starts, index) - 1
        return place >= 0 and index < self._ends[place]
