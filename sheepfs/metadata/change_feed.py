"""Keeping a copy of records current from etcd's history, at a cost that follows the changes.

Always holds (I9):
- A linearizable read names the revision to reach. History counts only if it has every revision up
  to that one; this is why it covers all keys. After any gap the caller lists again.
- So it does after a restore: `fencing` has changed, or the last known revision is another one now.
"""

from __future__ import annotations

from collections.abc import Callable

from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue
from sheepfs.metadata.store import Revision, Store
from sheepfs.runtime.turns import Turn

REVISIONS_AT_ONCE = 999
"""With the overlap, what etcd sends in one reply."""
MAX_LAG = 20_000
"""Revisions. Beyond that, a listing is cheaper."""


class ChangeFeed:
    """A position in etcd's history, for one task at a time."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self.revision = 0
        self._store = store
        self._keys = keys
        self.voucher = b""
        """The `fencing` record at that revision (see `Store.trust`)."""
        self._last: Revision | None = None

    async def begin(self, prefix: str) -> list[KeyValue]:
        """List a prefix, and continue from there."""
        # First of all: if etcd is restored meanwhile, that is noticed the next time.
        voucher, _ = await self._head()
        found, self.revision = await self._store.list(prefix)
        self.voucher, self._last = voucher, None
        return found

    async def advance(self, apply: Callable[[Revision], None], max_lag: int = MAX_LAG) -> bool:
        """Apply each revision up to the present. False: that is impossible, `begin` again.

        Cancellation: the next call continues.
        """
        voucher, head = await self._head()
        if voucher != self.voucher or not 0 <= head - self.revision <= max_lag:
            return False
        while self.revision < head:
            known = [self._last] if self._last else []
            found = await self._store.replay(
                self.revision + 1 - len(known), min(head, self.revision + REVISIONS_AT_ONCE)
            )
            if len(found) <= len(known) or found[: len(known)] != known:
                return False
            turn = Turn()
            for revision in found[len(known) :]:
                if revision.number != self.revision + 1:
                    return False
                apply(revision)
                self.revision, self._last = revision.number, revision
                await turn.give_way()
        return True

    def skip_to(self, revision: int) -> None:
        """Continue from a revision that the caller has reached in another way."""
        self.revision, self._last = revision, None

    async def _head(self) -> tuple[bytes, int]:
        reading = await self._store.read([self._keys.fencing], [], 0)
        return reading.found[0].value if reading.found else b"", reading.revision
