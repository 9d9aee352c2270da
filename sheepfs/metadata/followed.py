"""A cache of frequently listed records that fetches only changes from etcd.

Always holds:
- The result is a consistent snapshot from after the call began, as if everything had been read.
- Nothing is cached for a caller that asks only once, or rarely.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

import trio

from sheepfs.core.kv import KeyValue
from sheepfs.metadata.transactions import Records
from sheepfs.turns import in_turns

KEPT_S = 60.0
"""After a pause this long everything is reread: the changes might not fit into one reply."""

_T = TypeVar("_T")


class Followed(Generic[_T]):
    """All records below a prefix.

    Args:
        parse: decodes one; what it refuses is left out (`Records.parsed`).
    """

    def __init__(self, records: Records, prefix: str, parse: Callable[[KeyValue], _T]) -> None:
        self._records = records
        self._prefix = prefix
        self._parse = parse
        self._items: dict[str, _T | None] = {}
        """By key, in etcd's order; None: it is left out."""
        self._revision = 0
        """The revision of the cached items; 0: nothing is cached."""
        self._voucher = b""
        """The `fencing` record at that revision (see `Store.trust`)."""
        self._asked_at = float("-inf")
        self._turn = trio.Lock()

    async def all(self) -> list[_T]:
        """Return all that can be read, by key."""
        async with self._turn:
            now = trio.current_time()
            is_seldom, self._asked_at = now > self._asked_at + KEPT_S, now
            if is_seldom:
                self._items, self._revision = {}, 0
                return await self._records.read_all(self._prefix, self._parse)
            if not self._revision or not await self._follow():
                await self._begin()
            return [item for item in self._items.values() if item is not None]

    async def _begin(self) -> None:
        """Read all."""
        store = self._records.store
        # First of all: if etcd is restored meanwhile, that is noticed the next time.
        fencing = await store.get(self._records.keys.fencing)
        found, revision = await store.list(self._prefix)
        self._items, self._revision = {}, 0
        await self._take(found)
        self._voucher, self._revision = fencing.value if fencing else b"", revision

    async def _follow(self) -> bool:
        """Fetch the changes; return False if a full read is needed."""
        fencing = self._records.keys.fencing
        reading = await self._records.store.read([fencing], [self._prefix], self._revision)
        voucher = reading.found[0].value if reading.found else b""
        if voucher != self._voucher or reading.revision < self._revision:
            return False  # It was restored from older data.
        before = len(self._items)
        await self._take(reading.changed)
        # Every existing key is cached by now, so equal counts mean that none was deleted.
        if len(self._items) != reading.total:
            return False
        if len(self._items) > before:
            order = sorted(self._items, key=lambda key: key.encode(errors="surrogateescape"))
            self._items = {key: self._items[key] for key in order}
        self._revision = reading.revision
        return True

    async def _take(self, found: Iterable[KeyValue]) -> None:
        def take(kv: KeyValue) -> None:
            self._items[kv.key] = self._records.parsed(kv, self._parse)

        await in_turns(take, found)
