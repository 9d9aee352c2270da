"""The keys of a cluster that have changed lately, in the form that an export has them."""

from __future__ import annotations

from collections import OrderedDict

from sheepfs.core.keys import Keys
from sheepfs.core.map_log import HEAD, LOG, with_whole_map
from sheepfs.metadata.change_feed import ChangeFeed
from sheepfs.metadata.store import Revision, Store

MAX_KEYS = 50_000


class RecentChanges:
    """Follows etcd from `begin` on, and remembers the last value of each changed key.

    Attributes:
        oldest: `since` knows all changes after this revision.
        last_needed: the last revision that changed more than statistics, which change all the time.
    """

    def __init__(self, store: Store, keys: Keys) -> None:
        self.oldest = 0
        self.last_needed = 0
        self._store = store
        self._keys = keys
        self._feed = ChangeFeed(store, keys)
        self._changed: OrderedDict[str, tuple[int, bytes | None]] = OrderedDict()
        """Key -> its revision and value, oldest first."""
        self._map_parts: dict[str, bytes] = {}
        self._leased: set[str] = set()
        self._is_erased = False
        self.revision = 0

    @property
    def fencing(self) -> bytes:
        """The record `fencing`, which each recovery changes; empty if there is none."""
        return self._feed.voucher

    async def begin(self) -> None:
        """Start at the present. Raises UnreachableError."""
        root = self._keys.root
        await self._feed.begin(self._keys.fencing)
        reading = await self._store.read([self._keys.map], [root + LOG], 0)
        for part in (*reading.found, *reading.changed):
            self._map_parts[part.key.removeprefix(root)] = part.value
        self._feed.skip_to(reading.revision)
        self.revision = self.oldest = self.last_needed = reading.revision

    async def advance(self) -> bool:
        """Reach the present. False: etcd's history has a gap, or it was restored or erased."""
        return await self._feed.advance(self._apply) and not self._is_erased

    def since(self, revision: int) -> dict[str, bytes | None]:
        """Return the keys that have changed after a revision; None for a deleted one."""
        assert revision >= self.oldest
        found = {}
        for key, (changed, value) in reversed(self._changed.items()):
            if changed <= revision:
                break
            found[key] = value
        if found.get(HEAD):
            found[HEAD] = with_whole_map(self._map_parts)[HEAD]
        return found

    def _apply(self, revision: Revision) -> None:
        # The copies are there to undo an erasure of the cluster, so they must not repeat it.
        self._is_erased |= self._keys.config in revision.deleted
        if self._is_erased:
            return
        self.revision = revision.number
        for put in revision.put:
            if put.lease:
                self._leased.add(put.key)
            else:
                self._leased.discard(put.key)
                self._remember(put.key, put.value)
        for key in revision.deleted:
            if key in self._leased:
                self._leased.remove(key)
            else:
                self._remember(key, None)

    def _remember(self, key: str, value: bytes | None) -> None:
        keys = self._keys
        if not key.startswith(keys.root):
            return
        name = key.removeprefix(keys.root)
        if name == HEAD or name.startswith(LOG):
            if value is None:
                self._map_parts.pop(name, None)
            else:
                self._map_parts[name] = value
        if name.startswith(LOG):
            return
        if not key.startswith((keys.curves, keys.activity, keys.stalls, keys.trash_ages)):
            self.last_needed = self.revision
        self._changed[name] = (self.revision, value)
        self._changed.move_to_end(name)
        if len(self._changed) > MAX_KEYS:
            _, (self.oldest, _) = self._changed.popitem(last=False)
