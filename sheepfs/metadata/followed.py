"""A cache of frequently listed records that fetches only changes from etcd.

Always holds:
- The result is a consistent snapshot from after the call began, as if everything had been read.
- Nothing is cached for a caller that asks only once, or rarely.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

import trio

from sheepfs.core.kv import KeyValue
from sheepfs.metadata.change_feed import ChangeFeed
from sheepfs.metadata.store import Revision
from sheepfs.metadata.transactions import Records
from sheepfs.runtime.turns import in_turns

KEPT_S = 60.0
"""After a pause this long everything is reread: the changes might not fit into one reply."""
MANY = 2000
"""With so many records, history is cheaper than a scan, though etcd sends it up to 0.1 s late."""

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
        """By key; None: it is left out."""
        self._feed = ChangeFeed(records.store, records.keys)
        self._is_cached = False
        self._is_sorted = True
        self._asked_at = float("-inf")
        self._turn = trio.Lock()
        self._calls = 0
        self._fresh_for = 0
        """The calls up to this number were made before the cache's last update began."""

    async def all(self) -> list[_T]:
        """Return all that can be read, by key."""
        call = self._calls = self._calls + 1
        async with self._turn:
            now = trio.current_time()
            is_seldom, self._asked_at = now > self._asked_at + KEPT_S, now
            if is_seldom:
                self._items, self._is_cached, self._fresh_for = {}, False, 0
                return await self._records.read_all(self._prefix, self._parse)
            if call > self._fresh_for:
                await self._update()
            if not self._is_sorted:
                order = sorted(self._items, key=lambda key: key.encode(errors="surrogateescape"))
                self._items, self._is_sorted = {key: self._items[key] for key in order}, True
            return [item for item in self._items.values() if item is not None]

    async def _update(self) -> None:
        """Bring the cache up to date, also for all calls that are waiting for their turn."""
        calls, self._fresh_for = self._calls, 0
        if not (self._is_cached and (await self._replay() or await self._scan())):
            self._items, self._is_cached = {}, False
            await in_turns(self._take, await self._feed.begin(self._prefix))
            self._is_cached = self._is_sorted = True
        self._fresh_for = calls

    async def _replay(self) -> bool:
        """Catch up through etcd's history, if that is possible and pays."""
        count = len(self._items)
        return count >= MANY and await self._feed.advance(self._apply, count // 10)

    async def _scan(self) -> bool:
        """Have etcd search for the changes; return False if a full read is needed."""
        fencing, feed = self._records.keys.fencing, self._feed
        reading = await self._records.store.read([fencing], [self._prefix], feed.revision)
        voucher = reading.found[0].value if reading.found else b""
        if voucher != feed.voucher or reading.revision < feed.revision:
            return False  # It was restored from older data.
        await in_turns(self._take, reading.changed)
        # Every existing key is cached by now, so equal counts mean that none was deleted.
        if len(self._items) != reading.total:
            return False
        feed.skip_to(reading.revision)
        return True

    def _apply(self, revision: Revision) -> None:
        for key in revision.deleted:
            self._items.pop(key, None)
        for kv in revision.put:
            if kv.key.startswith(self._prefix):
                self._take(kv)

    def _take(self, kv: KeyValue) -> None:
        self._is_sorted &= kv.key in self._items
        self._items[kv.key] = self._records.parsed(kv, self._parse)
