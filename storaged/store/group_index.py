"""The objects of each placement group, and the packs that those objects name.

An object's *bucket* is its group among as many groups as the cluster began with. A split multiplies
the number of groups, so each later group lies within one bucket.

Always holds: after a split, a bucket is sorted into its new groups when one of them is first asked
for. Sorting all buckets at once would stall the event loop (I16).
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from threading import get_ident
from typing import TypeAlias

from sheepfs.core.geometry import ids_of, pg_of
from sheepfs.core.wire import Buffer
from storaged.store.entry import ENTRY, StoredObject

Group: TypeAlias = tuple[int, int]
"""A pool, and the number of a group or bucket in it."""


class GroupIndex:
    """`Store.groups`. It is in memory, so every method answers at once."""

    def __init__(self, bucket_count: int, packs_of: Callable[[int], Iterable[int]]) -> None:
        self._thread = get_ident()
        self._bucket_count = bucket_count
        self._packs_of = packs_of
        self._oids: dict[Group, array[int]] = {}
        """Sorted, and never empty."""
        self._packs: dict[Group, array[int]] = {}
        """Sorted. A pack appears once for each object that names it."""
        self._counts: dict[int, int] = {}
        """Pool -> how many groups it has now."""
        self._sorted_by: dict[Group, int] = {}
        """Bucket -> the number of groups by which it was last sorted, if it ever was."""
        self.written: set[Group] = set()
        """The buckets for `take_written`. The catalog adds to it directly, to save a call."""
        self._released: set[Group] = set()

    def set_counts(self, counts: Mapping[int, int]) -> None:
        """Say how many groups each pool has now."""
        self._counts |= {pool: max(count, self._bucket_count) for pool, count in counts.items()}

    # -- exact answers, which may sort one bucket ---------------------------------------------

    def has_objects(self, pool: int, pg: int) -> bool:
        """Return whether a group has objects here."""
        self._sort(pool, pg)
        return (pool, pg) in self._oids

    def members(self, pool: int, pg: int, least: int = 0, layer: int = 0) -> array[int]:
        """Return a group's ids from `least` on, in order; with a `layer`, only those of it."""
        self._sort(pool, pg)
        oids = self._oids.get((pool, pg), array("Q"))
        if not layer:
            return oids[bisect_left(oids, least) :]
        found = array("Q")
        for ids in ids_of(layer):
            found += oids[bisect_left(oids, max(least, ids.start)) : bisect_left(oids, ids.stop)]
        return found

    def packs(self, pool: int, pg: int) -> array[int]:
        """Return the packs that a group's objects name, in order, once for each such object."""
        self._sort(pool, pg)
        return self._packs.get((pool, pg), array("Q"))[:]

    def names_pack(self, pool: int, pg: int, pack: int) -> bool:
        """Return whether any object of a group names a pack."""
        packs = self.packs(pool, pg)
        at = bisect_left(packs, pack)
        return pack in packs[at : at + 1]

    # -- answers for loops over all groups: they sort nothing, and may include a group's siblings

    def may_have_objects(self, pool: int, pg: int) -> bool:
        """Return False if a group certainly has no objects here."""
        return (pool, pg % self._sorted_count(pool, pg)) in self._oids

    def may_have_packs(self, pool: int, pg: int) -> bool:
        """Return False if certainly no object of a group names a pack."""
        return bool(self._packs.get((pool, pg % self._sorted_count(pool, pg))))

    def occupied(self) -> list[Group]:
        """Return the groups that may have objects here, in order."""
        found = set(self._oids)
        for pool, pg in self._oids:
            count, step = self._count(pool), self._sorted_count(pool, pg)
            found.update((pool, child) for child in range(pg % count, count, step))
        return sorted(found)

    def take_written(self) -> set[Group]:
        """Return the groups that may have been written to since the last call."""
        return self._take(self.written)

    def take_released(self) -> set[Group]:
        """Return the groups where an object may have stopped naming a pack since the last call."""
        return self._take(self._released)

    # -- changes, which only the catalog makes ------------------------------------------------

    def fill(self, entries: Buffer) -> None:
        """Fill the empty index with packed entries that are sorted by id."""
        buckets: dict[Group, array[int]] = defaultdict(lambda: array("Q"))
        for oid, _, _, _, bucket, pool, _, _ in ENTRY.iter_unpack(entries):
            buckets[pool, bucket].append(oid)
        self._oids.update(buckets)

    def add(self, entry: StoredObject) -> None:
        """Add a new object."""
        insort(self._oids.setdefault(self._group_of(entry), array("Q")), entry.oid)

    def remove(self, entry: StoredObject) -> None:
        """Remove an object that names no pack any more."""
        _remove(self._oids, self._group_of(entry), entry.oid)

    def add_pack(self, entry: StoredObject, pack: int) -> None:
        """Note that an object has begun to name a pack."""
        insort(self._packs.setdefault(self._group_of(entry), array("Q")), pack)

    def remove_pack(self, entry: StoredObject, pack: int) -> None:
        """Note that an object has stopped naming a pack."""
        _remove(self._packs, self._group_of(entry), pack)
        self._released.add((entry.pool, entry.bucket))

    # -- parts --------------------------------------------------------------------------------

    def _count(self, pool: int) -> int:
        return self._counts.get(pool, self._bucket_count)

    def _sorted_count(self, pool: int, pg: int) -> int:
        return self._sorted_by.get((pool, pg % self._bucket_count), self._bucket_count)

    def _group_of(self, entry: StoredObject) -> Group:
        """Return the key under which `_oids` and `_packs` have an object at present."""
        count = self._sorted_by.get((entry.pool, entry.bucket))
        return entry.pool, pg_of(entry.oid, count) if count else entry.bucket

    def _take(self, buckets: set[Group]) -> set[Group]:
        groups = {
            (pool, pg)
            for pool, bucket in buckets
            for pg in range(bucket, self._count(pool), self._bucket_count)
        }
        buckets.clear()
        return groups

    def _sort(self, pool: int, pg: int) -> None:
        """Sort a group's bucket by the number of groups that its pool has now."""
        assert get_ident() == self._thread, "only the event loop may use the catalog"
        before, count = self._sorted_count(pool, pg), self._count(pool)
        if before == count:
            return
        bucket = pg % self._bucket_count
        self._sorted_by[pool, bucket] = count
        children, has_packs = defaultdict(list), False
        for parent in range(bucket, before, self._bucket_count):
            has_packs |= bool(self._packs.pop((pool, parent), None))
            for oid in self._oids.pop((pool, parent), ()):
                children[pg_of(oid, count)].append(oid)
        for child, oids in children.items():
            self._oids[pool, child] = array("Q", sorted(oids))
            if has_packs:
                self._packs[pool, child] = array("Q", sorted(chain(*map(self._packs_of, oids))))


def _remove(lists: dict[Group, array[int]], group: Group, number: int) -> None:
    numbers = lists[group]
    removed = numbers.pop(bisect_left(numbers, number))
    assert removed == number, "the index of groups differs from the catalog"
    if not numbers:
        del lists[group]
