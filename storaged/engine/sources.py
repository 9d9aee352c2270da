"""Where an object's blocks stem from, in the terms that peers and packing use. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import filterfalse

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

_FEW_BLOCKS = 8


def places_of(table: Table) -> dict[int, Place]:
    """Return for each block with data its pack, or the object that it was written to, or 0."""
    oid = table.stat.name % SHELF
    bases = {source: base_named(oid, source) for source in _foreign(table)}
    return {
        n: Place(bases.get(table.sources[n], 0), checksum)
        for n, checksum in enumerate(table.checksums)
        if checksum
    }


def origins_of(table: Table) -> Sequence[int]:
    """Return each block's layer or pack, if `layout_of` has no room for them all."""
    uses = _foreign(table)
    return [name if name in uses else 0 for name in table.sources] if len(uses) > MAX_BASES else ()


def layout_of(table: Table, is_here: Callable[[int], bool] = lambda _: False) -> Sources:
    """Return the packs, and for each other inherited block a layer that has or had it."""
    uses, oid = _foreign(table), table.stat.name % SHELF
    names = {name: name for name in uses}
    if len(uses) > MAX_BASES:
        names |= _stand_ins(uses, lambda layer: is_here(base_named(oid, layer)))
    kept = sorted(set(names.values()), key=lambda name: (not is_pack(name), name))[:MAX_BASES]
    numbers = {name: number for number, name in enumerate(kept, 1)}
    sources = [numbers.get(names.get(source, 0), 0) for source in table.sources]
    return Sources(bytes(sources), tuple(kept))


def _stand_ins(uses: Counter[int], is_here: Callable[[int], bool]) -> dict[int, int]:
    """Return layer -> a younger one, through which the object has inherited its blocks.

    That is the youngest one that is here. Later ones are grouped by ranges of ids, so that
    relatives choose alike.
    """
    small = sorted(name for name in uses if uses[name] <= _FEW_BLOCKS and not is_pack(name))
    parent = next(filter(is_here, sorted(filterfalse(is_pack, uses), reverse=True)), 0)
    room, shift = max(1, MAX_BASES - 1 - len(uses) + len(small)), 0
    while len(last := {name >> shift: name for name in small if name > parent}) > room:
        shift += 1
    return {name: last[name >> shift] if name > parent else parent for name in small}


def _foreign(table: Table) -> Counter[int]:
    oid = table.stat.name % SHELF
    # A peer with object files must not share a map, whose base goes on changing.
    uses = Counter(() if is_map_object(oid) else table.sources)
    del uses[0], uses[layer_of(oid)]
    return uses
