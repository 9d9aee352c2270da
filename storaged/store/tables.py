"""What an object's `Table` says, in the terms that peers and packing use. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress, repeat

from sheepfs.core.geometry import (
    BLOCKS_PER_OBJECT,
    is_map_object,
    layer_of,
)
from sheepfs.core.stripes import is_pack
from storaged.store.entry import Place, base_named
from storaged.store.format import (
    MAX_BASES,
    SUMS,
    Sources,
    bitmap,
)
from storaged.store.rows import SHELF, Table

BLOCKS = range(BLOCKS_PER_OBJECT)


def sums_of(table: Table) -> bytes:
    """Return the checksums of all blocks, as peers exchange them."""
    return SUMS[BLOCKS_PER_OBJECT].pack(*table.checksums)


def extents_of(table: Table) -> bytes:
    """Return a bitmap of the blocks that hold data."""
    return bitmap(compress(BLOCKS, table.checksums))


def packed_among(table: Table, blocks: Iterable[int]) -> dict[int, int]:
    """Return block -> pack, for those of some blocks that lie in one."""
    packs, addresses, sources = table.stat.packs, table.addresses, table.sources
    if not packs:
        return {}
    return {n: sources[n] for n in blocks if sources[n] in packs and not addresses[n]}


def places_of(table: Table) -> dict[int, Place]:
    """Return for each block with data its pack, or the object that it was written to, or 0."""
    oid = table.stat.name % SHELF
    bases = {source: base_named(oid, source) for source in _foreign(table)}
    places = as_places(map(bases.get, table.sources, repeat(0)), table.checksums)
    return dict(compress(enumerate(places), table.checksums))


def as_places(bases: Iterable[int], checksums: Iterable[int]) -> Iterator[Place]:
    """Like `map(Place, bases, checksums)`, without a call of Python code for each block."""
    return map(tuple.__new__, repeat(Place), zip(bases, checksums, strict=False))


def origins_of(table: Table) -> Sequence[int]:
    """Return each block's layer or pack, if `layout_of` has no room for them all."""
    uses = _foreign(table)
    return [name if name in uses else 0 for name in table.sources] if len(uses) > MAX_BASES else ()


def layout_of(table: Table) -> Sources:
    """Return the packs, and for other inherited blocks a layer that has or had that very block.

    Of too many layers, the least used are left out: `origins_of` then names them all.
    """
    names, kept = table.sources, list(_foreign(table))
    if len(kept) > MAX_BASES:
        uses = Counter(names)
        kept = sorted(kept, key=lambda name: (not is_pack(name), -uses[name], name))[:MAX_BASES]
    kept.sort(key=lambda name: (not is_pack(name), name))
    numbers = {name: number for number, name in enumerate(kept, 1)}
    sources = bytes(map(numbers.get, names, repeat(0))) if kept else bytes(BLOCKS_PER_OBJECT)
    return Sources(sources, tuple(kept))


def _foreign(table: Table) -> set[int]:
    oid = table.stat.name % SHELF
    # A peer with object files must not share a map, whose base goes on changing.
    return set() if is_map_object(oid) else set(table.sources) - {0, layer_of(oid)}
