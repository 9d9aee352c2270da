"""Packed in-memory records of all objects: 36 bytes each, plus 16 for each pack.

Always holds:
- The cost of an operation does not grow with the number of objects: a shelf holds at most 4,096
  neighbours of one layer, and an insert or removal moves only records on that shelf.
- Records are as in the summaries (saved_catalog.py), so a start loads them in bulk.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from threading import get_ident
from typing import TypeAlias

from sheepfs.core.geometry import data_object, ids_of, kind_and_layer, layer_of
from sheepfs.core.wire import Buffer
from storaged.store.entry import ENTRY, StoredObject

Update: TypeAlias = tuple[int, int, int, int, tuple[int, ...]]
"""An object's id, and its new version, lineage, number of blocks and packs."""
_VERSIONED = struct.Struct("<QQIH")
"""The first fields of an entry, which a write changes."""
_VERSION = struct.Struct("<QQ")
"""An entry's id and version."""
_LAYER_IDS = data_object(1, 0)
_SHELF_BITS = 12


@dataclass(slots=True, eq=False)
class Shelf:
    """Neighbouring objects, in the order of their ids."""

    oids: array[int]
    records: bytearray


class Shelves:
    """The records of all objects, by id. Not thread-safe."""

    def __init__(self) -> None:
        self._layers: dict[int, dict[int, Shelf]] = {}
        """Kind and layer -> the upper bits of the ids on a shelf -> the shelf."""
        self._thread = get_ident()
        self.count = 0

    def fill(self, oids: array[int], records: Buffer) -> None:
        """Fill the empty shelves with records that are sorted by id."""
        view = memoryview(records)
        start = 0
        while start < len(oids):
            number = oids[start] >> _SHELF_BITS
            end = bisect_left(oids, (number + 1) << _SHELF_BITS, start)
            packed = bytearray(view[start * ENTRY.size : end * ENTRY.size])
            layer = self._layers.setdefault(kind_and_layer(oids[start]), {})
            layer[number] = Shelf(oids[start:end], packed)
            start = end
        self.count = len(oids)

    def get(self, oid: int) -> StoredObject | None:
        """Return an object's entry. Most requests come here, so it calls no Python function."""
        assert get_ident() == self._thread, "only the event loop may use the catalog"
        layer = self._layers.get(oid // _LAYER_IDS)
        if layer and (shelf := layer.get(oid >> _SHELF_BITS)):
            at = bisect_left(shelf.oids, oid, 0, len(shelf.oids) - 1) * ENTRY.size
            if (fields := ENTRY.unpack_from(shelf.records, at))[0] == oid:
                return tuple.__new__(StoredObject, fields)
        return None

    def put(self, entry: StoredObject) -> None:
        """Add an object's entry, or replace it."""
        oid = entry.oid
        shelf = self._shelf(oid)
        if shelf is None:
            shelf = Shelf(array("Q"), bytearray())
            self._layers.setdefault(kind_and_layer(oid), {})[oid >> _SHELF_BITS] = shelf
        at = bisect_left(shelf.oids, oid)
        start = end = at * ENTRY.size
        if at < len(shelf.oids) and shelf.oids[at] == oid:
            end += ENTRY.size
        else:
            shelf.oids.insert(at, oid)
            self.count += 1
        shelf.records[start:end] = ENTRY.pack(*entry)

    def advance(self, updates: Iterable[Update]) -> list[tuple[int, ...] | None]:
        """Set each object's version, lineage and blocks; return its former fields, if it is here.

        It takes a batch, and repeats the search of `get`, so that a write costs no Python call.
        """
        former: list[tuple[int, ...] | None] = []
        for oid, version, lineage, blocks, _ in updates:
            layer = self._layers.get(oid // _LAYER_IDS)
            if layer and (shelf := layer.get(oid >> _SHELF_BITS)):
                at = bisect_left(shelf.oids, oid, 0, len(shelf.oids) - 1) * ENTRY.size
                if (fields := ENTRY.unpack_from(shelf.records, at))[0] == oid:
                    _VERSIONED.pack_into(shelf.records, at, oid, version, lineage, blocks)
                    former.append(fields)
                    continue
            former.append(None)
        return former

    def set_versions(self, versions: Mapping[int, int], buckets: set[tuple[int, int]]) -> None:
        """Set the versions of objects that are here, and add their (pool, bucket) to `buckets`."""
        for oid, version in versions.items():
            shelf = self._layers[oid // _LAYER_IDS][oid >> _SHELF_BITS]
            at = bisect_left(shelf.oids, oid) * ENTRY.size
            found, _, _, _, bucket, pool, _, _ = ENTRY.unpack_from(shelf.records, at)
            assert found == oid, "an object of the index is missing from the catalog"
            _VERSION.pack_into(shelf.records, at, oid, version)
            buckets.add((pool, bucket))

    def remove(self, oid: int) -> None:
        """Remove the record of an object that is there."""
        layer = self._layers[kind_and_layer(oid)]
        shelf = layer[oid >> _SHELF_BITS]
        at = bisect_left(shelf.oids, oid)
        del shelf.oids[at]
        del shelf.records[at * ENTRY.size : (at + 1) * ENTRY.size]
        self.count -= 1
        if not shelf.oids:
            del layer[oid >> _SHELF_BITS]
            if not layer:
                del self._layers[kind_and_layer(oid)]

    @property
    def last_layer(self) -> int:
        """The highest layer of any object; 0: there is none."""
        shelves = (shelf for layer in self._layers.values() for shelf in layer.values())
        return max((layer_of(shelf.oids[0]) for shelf in shelves), default=0)

    def in_order(self, after: int = -1, layers: Collection[int] | None = None) -> Iterator[Shelf]:
        """Yield the shelves in order, skipping those with no id above `after`.

        Shelves added or removed meanwhile may or may not appear.
        """
        spans: Iterable[tuple[int, int]]
        if layers is None:
            keys = sorted(self._layers)
            del keys[: bisect_left(keys, kind_and_layer(after))]
            spans = ((key * _LAYER_IDS, (key + 1) * _LAYER_IDS) for key in keys)
        else:
            spans = sorted({(ids.start, ids.stop) for layer in layers for ids in ids_of(layer)})
        for start, end in spans:
            layer = self._layers.get(kind_and_layer(start), {})
            numbers = range(max(start, after) >> _SHELF_BITS, end >> _SHELF_BITS)
            for number in sorted(filter(numbers.__contains__, layer)):
                shelf = layer.get(number)
                if shelf is not None and shelf.oids and shelf.oids[-1] > after:
                    yield shelf

    def _shelf(self, oid: int) -> Shelf | None:
        layer = self._layers.get(oid // _LAYER_IDS)  # `kind_and_layer`, without a call.
        return None if layer is None else layer.get(oid >> _SHELF_BITS)


class Links:
    """Pairs of ids, looked up by the first. Not thread-safe."""

    def __init__(self) -> None:
        self._shelves: dict[int, tuple[array[int], array[int]]] = {}

    def of(self, oid: int) -> tuple[int, ...]:
        """Return the ids paired with `oid`."""
        shelf = self._shelves.get(oid >> _SHELF_BITS)
        if shelf is None:
            return ()
        first, second = shelf
        start = bisect_left(first, oid)
        return tuple(second[start : bisect_right(first, oid, start)])

    def add(self, oid: int, other: int) -> None:
        """Add a pair."""
        first, second = self._shelves.setdefault(oid >> _SHELF_BITS, (array("Q"), array("Q")))
        at = bisect_right(first, oid)
        first.insert(at, oid)
        second.insert(at, other)

    def remove(self, oid: int, other: int) -> None:
        """Remove a pair that is there."""
        first, second = self._shelves[oid >> _SHELF_BITS]
        at = second.index(other, bisect_left(first, oid))
        del first[at], second[at]
        if not first:
            del self._shelves[oid >> _SHELF_BITS]
