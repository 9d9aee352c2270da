"""Containers for millions of object ids, at about 10 bytes each instead of 100.

Always holds: a lookup is one step of the interpreter, so any thread may make it during a change.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, MutableMapping, MutableSet
from itertools import chain
from typing import Any

from storaged.store.entry import SUSPECT

_IDS_PER_BUCKET = 64


class IdSet(MutableSet[int]):
    """A set that is fast for up to about `expected` ids."""

    def __init__(self, expected: int) -> None:
        self._buckets = [array("Q") for _ in range(expected // _IDS_PER_BUCKET + 1)]
        self._count = 0

    def _bucket(self, oid: int) -> array[int]:
        return self._buckets[hash((oid,)) % len(self._buckets)]  # A tuple's hash mixes the bits.

    def __contains__(self, oid: Any) -> bool:
        return oid in self._bucket(oid)

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self._buckets)

    def __len__(self) -> int:
        return self._count

    def add(self, value: int) -> None:
        if value not in (bucket := self._bucket(value)):
            bucket.append(value)
            self._count += 1

    def discard(self, value: int) -> None:
        if value in (bucket := self._bucket(value)):
            bucket.remove(value)
            self._count -= 1


class States(MutableMapping[int, int]):
    """`ObjectCatalog.troubled` for many suspects, and few objects in other states."""

    def __init__(self, expected: int) -> None:
        self._ids = IdSet(expected)
        self._others: dict[int, int] = {}

    def __contains__(self, oid: object) -> bool:
        return oid in self._ids

    def __iter__(self) -> Iterator[int]:
        return iter(self._ids)

    def __len__(self) -> int:
        return len(self._ids)

    def __getitem__(self, oid: int) -> int:
        if oid not in self._ids:
            raise KeyError(oid)
        return self._others.get(oid, SUSPECT)

    def __setitem__(self, oid: int, state: int) -> None:
        if state != SUSPECT or oid in self._others:
            self._others[oid] = state
        self._ids.add(oid)

    def __delitem__(self, oid: int) -> None:
        self._ids.remove(oid)
        self._others.pop(oid, None)
