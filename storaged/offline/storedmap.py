"""Reading the map of a VDI or snapshot from offline data directories.

Always holds: an entry is returned only if it is plausible (its layer has the map's family tag). A
lost or implausible page is reported as a range of indexes, never taken for holes.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field

from sheepfs.core.clustermap import MAX_COPIES
from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import (
    BLOCKS_PER_OBJECT,
    MAP_ENTRIES_PER_BLOCK,
    MAP_ENTRIES_PER_OBJECT,
    copies_of,
    index_of,
    is_map_object,
    layer_of,
    map_object,
    tag_of,
)
from sheepfs.core.map_page import owned, parse_pages
from storaged.offline.salvage import Salvage


@dataclass(slots=True)
class StoredMap:
    """A map as read from disk.

    Attributes:
        layer: id under which its map objects are stored.
        numbers: of the map objects that are there.
        pages: page number -> owning layer of each of its 512 indexes; pages of holes are left out.
        lost: ranges [start, end) of object indexes whose owners are unknown.
        unverified: the same for pages that look sound and may not be the newest: they match no
            checksum, or a newer copy is unreadable.
        version: the newest of its objects.
        changed: when their files were changed last, in seconds since 1970.
        problems: what is wrong with damaged copies, one line for each.
    """

    layer: int
    numbers: list[int] = field(default_factory=list)
    pages: dict[int, array[int]] = field(default_factory=dict)
    lost: list[tuple[int, int]] = field(default_factory=list)
    unverified: list[tuple[int, int]] = field(default_factory=list)
    version: int = 0
    changed: float = 0.0
    problems: list[str] = field(default_factory=list)

    def entries(self) -> Iterator[tuple[int, int]]:
        """Yield (object index, owning layer) in order, skipping holes."""
        for number, page in sorted(self.pages.items()):
            yield from owned(page, number * MAP_ENTRIES_PER_BLOCK)

    @property
    def end(self) -> int:
        """One more than the highest index that has an object; 0: there is none."""
        if not self.pages:
            return 0
        number = max(self.pages)
        page = self.pages[number]
        return max(index for index, _ in owned(page, number * MAP_ENTRIES_PER_BLOCK)) + 1


def map_layers(salvage: Salvage) -> dict[int, list[int]]:
    """Return the layers that have map objects -> the numbers of these, in order."""
    found: dict[int, list[int]] = {}
    for oid in salvage.oids():
        if is_map_object(oid):
            found.setdefault(layer_of(oid), []).append(index_of(oid))
    return found


def read_map(salvage: Salvage, layer: int, numbers: list[int], expected: int = 0) -> StoredMap:
    """Read a map; `numbers` are those of its map objects that exist.

    Bit i of `expected` is set when map object i should be there.
    """
    result = StoredMap(layer, numbers)
    for number in range(expected.bit_length()):
        if expected >> number & 1 and number not in numbers:
            first = number * MAP_ENTRIES_PER_OBJECT
            result.lost.append((first, first + MAP_ENTRIES_PER_OBJECT))
    for number in numbers:
        _read_object(salvage, number, result)
    result.lost.sort()
    return result


def _read_object(salvage: Salvage, number: int, result: StoredMap) -> None:
    found = salvage.object(map_object(result.layer, number))
    result.version = max(result.version, found.version)
    result.changed = max(result.changed, found.changed)
    result.problems += found.problems
    first = number * BLOCKS_PER_OBJECT
    if not found.version:
        result.lost.append(_indexes(first, first + BLOCKS_PER_OBJECT))
        return
    if found.outdated:
        result.unverified.append(_indexes(first, first + BLOCKS_PER_OBJECT))
    lost = set(found.lost)
    for block, data in found.blocks.items():
        page = _parse(data, result.layer)
        if page is None:
            lost.add(block)
            continue
        if block in found.unverified:
            result.unverified.append(_indexes(first + block, first + block + 1))
        if any(page):
            result.pages[first + block] = page
    result.lost += [_indexes(first + block, first + block + 1) for block in sorted(lost)]


def _parse(data: memoryview, map_layer: int) -> array[int] | None:
    """Return a page, or None if it cannot belong to this map."""
    try:
        page = parse_pages(data)
    except ProtocolError:
        return None
    tag = tag_of(map_layer)
    is_good = all(
        tag_of(layer) == tag and 1 <= copies_of(layer) <= MAX_COPIES for layer in {*page} - {0}
    )
    return page if is_good else None


def _indexes(first_page: int, end_page: int) -> tuple[int, int]:
    return first_page * MAP_ENTRIES_PER_BLOCK, end_page * MAP_ENTRIES_PER_BLOCK
