"""Comparing many objects with a peer's copies, for a rejoin.

The pages of all objects are read together, and so is their data.

Always holds:
- The version, the table and the data of an object are of one moment (S8).
- A new copy inherits a block from its base only if origin and checksum are both equal. If the
  origin is vague, the address must be equal too.
- This module judges no damage. It returns None for such an object, which is then resynced alone.
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import compress
from operator import ne, not_
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, is_map_object, layer_of, place_of
from sheepfs.core.runs import bits_of, bits_where, set_bits
from sheepfs.core.stripes import is_pack
from storaged.store.entry import is_vague, sibling
from storaged.store.format import EMPTY_TABLE, UNKNOWN_SUM
from storaged.store.rows import NO_BASE, Base, Changes, PeerCopy, Survey
from storaged.store.segments import bulk_reads, lookup
from storaged.store.segments.cache import Loaded
from storaged.store.segments.keys import family_key, family_range, name_in, record_key
from storaged.store.segments.listing import stat_of
from storaged.store.segments.record import PAGES, SLOT, Record
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Task

_STRETCH = 64
"""So many blocks are compared at once. Most stretches are equal, and need no closer look."""


class _Table(NamedTuple):
    """Like `rows.Table`, but without a Python object for each of its 3,072 numbers."""

    addresses: array[int]
    checksums: array[int]
    sources: array[int]


class _Compared(NamedTuple):
    """Changes that lack their data, and the address and checksum of each block of that data."""

    changes: Changes
    stored: list[tuple[int, int]]


def survey(state: State, oids: Sequence[int]) -> Task[list[Survey | None]]:
    """Describe objects, which may be absent. None: the index shows damage."""
    loaded: Loaded = {}
    yield from _load_tables(state, oids, loaded)
    later = yield from state.cache.each(partial(_may_have_heirs, state), oids, loaded)

    def describe(n: int) -> Survey | None:
        value = state.index.get(record_key(oids[n]))
        if not value:
            return Survey(stat_of(Record(oids[n])), b"", 0, bool(later[n]))
        record, table = Record(oids[n], value), _table(state, oids[n])
        if _shows_damage(table):
            return None
        return Survey(stat_of(record), table.checksums.tobytes(), record.private, bool(later[n]))

    found = yield from state.cache.each(describe, range(len(oids)), loaded)
    return [None if isinstance(each, SheepError) else each for each in found]


def changes(
    state: State, copies: Sequence[PeerCopy], most_blocks: int
) -> Task[list[Changes | None]]:
    """Return what a peer's first copies lack; see `Store.changes`."""
    loaded: Loaded = {}
    yield from _load_tables(state, [copy.oid for copy in copies], loaded)
    new = [copy.oid for copy in copies if not copy.checksums]
    found = yield from state.cache.each(partial(_likely_base, state), new, loaded)
    bases = {oid: base for oid, base in zip(new, found, strict=True) if isinstance(base, int)}
    yield from _load_tables(state, list(bases.values()), loaded)

    compare = partial(_compare_first, state, bases, most_blocks)
    (compared,) = yield from state.cache.each(compare, [copies], loaded)
    if isinstance(compared, SheepError):
        raise compared
    read = yield from bulk_reads.gather(state, [each.stored if each else [] for each in compared])
    return [
        each.changes._replace(data=data) if each and data is not None else None
        for each, data in zip(compared, read, strict=True)
    ]


def _load_tables(state: State, oids: Sequence[int], loaded: Loaded) -> Task[None]:
    """Add the objects' pages to `loaded`. A lookup would wait for them one after the other."""
    records = yield from state.cache.each(state.record, oids, loaded)
    pages = [
        SLOT.unpack(record.slots[position])[:2]
        for record in records
        if isinstance(record, Record)
        for position in PAGES
        if position in record.slots
    ]
    yield from state.cache.load_ahead(pages, loaded)


def _table(state: State, oid: int) -> _Table:
    fields = array("Q", lookup.run(state, oid, 0, BLOCKS_PER_OBJECT))
    return _Table(fields[::3], fields[1::3], fields[2::3])


def _contains(column: array[int], value: int) -> bool:
    # The search for bytes is far faster, but may match across two numbers.
    return array("Q", [value]).tobytes() in column.tobytes() and value in column


def _differing(ours: array[int], theirs: array[int]) -> int:
    """Return a bit for each block at which two columns differ."""
    bits = 0
    for start in range(0, BLOCKS_PER_OBJECT, _STRETCH):
        our_part, their_part = ours[start : start + _STRETCH], theirs[start : start + _STRETCH]
        if our_part != their_part:
            bits |= bits_where(map(ne, our_part, their_part)) << start
    return bits


def _shows_damage(table: _Table) -> bool:
    """Return whether some block has lost its checksum, or is neither a hole, stored nor packed."""
    addresses, checksums, sources = table
    if _contains(checksums, UNKNOWN_SUM):
        return True
    if not _contains(addresses, 0) or all(compress(addresses, checksums)):
        return False
    is_unstored = map(not_, compress(addresses, checksums))
    return not all(map(is_pack, set(compress(compress(sources, checksums), is_unstored))))


def _first_name(state: State, start: bytes, end: bytes) -> int | None:
    """Return the first name in a range of a family's keys."""
    while start < end:
        items, start = state.index.scan(start, end)
        if items:
            return name_in(items[0][0])
    return None


def _may_have_heirs(state: State, oid: int) -> bool:
    _, end = family_range(place_of(oid))
    return state.index.may_have_keys(family_key(oid) + b"\0", end)


def _likely_base(state: State, oid: int) -> int | None:
    """Return the earlier relative that most likely has all that an object inherits, if anything.

    That is the one that wrote the youngest of these blocks or, if it was deleted, the next one.
    """
    origins = set(_table(state, oid).sources) - {0, layer_of(oid)}
    if not origins or is_map_object(oid):  # The base of a map goes on changing.
        return None
    start, _ = family_range(place_of(oid))
    if layers := [origin for origin in origins if not is_pack(origin)]:
        writer = sibling(oid, max(layers))
        if writer < oid and place_of(writer) == place_of(oid):
            if state.index.get(record_key(writer)):
                return writer
            start = family_key(writer)
    return _first_name(state, start, family_key(oid))


def _compare_first(
    state: State, bases: Mapping[int, int], most_blocks: int, copies: Sequence[PeerCopy]
) -> list[_Compared | None]:
    """Compare copies until their data would exceed `most_blocks`."""
    results: list[_Compared | None] = []
    room = most_blocks
    for copy in copies:
        found = _compare(state, copy, bases.get(copy.oid))
        if found and len(found.stored) > room:
            return results or [found._replace(stored=found.stored[:room])]
        room -= len(found.stored) if found else 0
        results.append(found)
    return results


def _compare(state: State, copy: PeerCopy, base_oid: int | None) -> _Compared | None:
    oid = copy.oid
    if not (value := state.index.get(record_key(oid))):
        return None
    stat, table = stat_of(Record(oid, value)), _table(state, oid)
    # A pack that only the peer names may be gone (C4).
    if _contains(table.checksums, UNKNOWN_SUM) or not set(copy.packs).issubset(stat.packs):
        return None
    base, theirs, differing = NO_BASE, array("Q", copy.checksums or EMPTY_TABLE), 0
    if base_oid and state.index.get(record_key(base_oid)):
        their_addresses, theirs, their_sources = _table(state, base_oid)
        base = Base(base_oid, state.record(base_oid).version, xxh3_64_intdigest(theirs.tobytes()))
        differing = _differing(table.sources, their_sources)
        if vague := {origin for origin in set(table.sources) if is_vague(oid, origin)}:
            elsewhere = _differing(table.addresses, their_addresses)
            differing |= elsewhere & bits_where(map(vague.__contains__, table.sources))
    differing |= _differing(table.checksums, theirs)

    written = list(filter(table.checksums.__getitem__, set_bits(differing)))
    # The peer would store a block of another layer a second time, instead of sharing it (I18).
    is_own = is_map_object(oid) or {table.sources[n] for n in written} <= {layer_of(oid)}
    if not (is_own and all(map(table.addresses.__getitem__, written))):
        return None
    mask = bits_of(written)
    found = Changes(stat.version, stat.lineage, base, mask, differing & ~mask, memoryview(b""))
    return _Compared(found, [(table.addresses[n], table.checksums[n]) for n in written])
