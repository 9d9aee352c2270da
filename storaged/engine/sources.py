"""Where an object's blocks stem from, in the terms that peers and packing use. Pure."""

from __future__ import annotations

from collections import Counter

from sheepfs.core.geometry import (
    is_map_object,
    layer_of,
)
from sheepfs.core.stripes import is_pack
from storaged.segments.keys import SHELF
from storaged.segments.rows import Table
from storaged.store.entry import Place, base_named
from storaged.store.format import (
    MAX_BASES,
    Sources,
)


def places_of(table: Table) -> dict[int, Place]:
    """Return for each block with data its pack, or the object that it was written to, or 0."""
    oid = table.stat.name % SHELF
    bases = {source: base_named(oid, source) for source in _foreign(table)}
    return {
        n: Place(bases.get(table.sources[n], 0), checksum)
        for n, checksum in enumerate(table.checksums)
        if checksum
    }


def layout_of(table: Table) -> Sources:
    """Return all packs, and as many of the most used layers as a layout has room for."""
    uses = _foreign(table)
    names = sorted(uses, key=lambda name: (not is_pack(name), -uses[name]))[:MAX_BASES]
    numbers = {name: number for number, name in enumerate(names, 1)}
    return Sources(bytes([numbers.get(source, 0) for source in table.sources]), tuple(names))


def _foreign(table: Table) -> Counter[int]:
    oid = table.stat.name % SHELF
    # A peer with object files must not share a map, whose base goes on changing.
    uses = Counter(() if is_map_object(oid) else table.sources)
    del uses[0], uses[layer_of(oid)]
    return uses
