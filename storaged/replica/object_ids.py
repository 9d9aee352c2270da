"""Compact sets for millions of object ids."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, MutableSet


class ObjectIds(MutableSet[int]):
    """A set of object ids that takes 8 bytes for each; cheapest to fill in order."""

    def __init__(self, oids: Iterable[int] = ()) -> None:
        self._oids = array("Q", sorted(set(oids)))

    def __contains__(self, oid: object) -> bool:
        if not isinstance(oid, int):
            return False
        at = bisect_left(self._oids, oid)
        return at < len(self._oids) and self._oids[at] == oid

    def __iter__(self) -> Iterator[int]:
        return iter(self._oids)

    def __len__(self) -> int:
        return len(self._oids)

    def add(self, oid: int) -> None:
        """Add an id, if it is not there."""
        oids = self._oids
        if not oids or oid > oids[-1]:
            oids.append(oid)
            return
        at = bisect_left(oids, oid)
        if oids[at] != oid:
            oids.insert(at, oid)

    def discard(self, oid: int) -> None:
        """Remove an id, if it is there."""
        at = bisect_left(self._oids, oid)
        if at < len(self._oids) and self._oids[at] == oid:
            del self._oids[at]

    def update(self, oids: Iterable[int]) -> None:
        """Add some ids."""
        for oid in oids:
            self.add(oid)
