"""The roots that keep objects alive: the maps, open layers and layers being built of each family.

Always holds:
- Roots are read all at one revision of etcd, and all of them or none: an unreadable record blocks
  all removal (I4).
- All records are listed once. From then on only etcd's changes are read (change_feed.py). Where
  the history cannot be read, they are found by comparing a new listing with the index.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from sheepfs.core.errors import RetryableError
from sheepfs.core.geometry import pool_of_layer, tag_of
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue, Put, Unchanged
from sheepfs.metadata.change_feed import ChangeFeed
from sheepfs.metadata.root_index import Entry, Kind, RootIndex
from sheepfs.metadata.store import Revision, Store
from sheepfs.runtime.turns import Turn, in_turns

RECORDS_AT_ONCE = 100
"""Records decoded before other tasks get their turn: some milliseconds."""
CHANGES_AT_ONCE = 5000
"""The changes of a gap in the history are applied in one step; more need a new index."""
IDLE_S = 600.0
BUILDING_PATIENCE_S = 5.0
BUILDING_POLL_S = 0.2
"""Timeout and poll interval for waiting on a map of the family that is being built."""


@dataclass(frozen=True, slots=True)
class RootMap:
    """A map that keeps alive what it names."""

    map: int
    """The layer id under which its map objects are stored."""
    maps: int
    """Bit i is set when map object i exists."""
    what: str
    """Whose map it is, for messages."""
    settled: bool = True
    """Unchanging, with equal replicas: the map of a snapshot or a cleanly detached VDI."""
    touched: int = 0
    """The revision in which its layer was created, or last began to copy from other maps."""


@dataclass(slots=True)
class Roots:
    """All that keeps objects of one family alive, at one revision of etcd."""

    family: int
    revision: int
    maps: list[RootMap] = field(default_factory=list)
    """Of every VDI, snapshot and item in the trash."""
    open: set[int] = field(default_factory=set)
    """Layers that take writes: of VDIs, and of those in the trash, which may be restored."""
    building: set[int] = field(default_factory=set)
    """Layers whose map is being made."""
    layers: set[int] = field(default_factory=set)
    """All layers that still have a record."""
    held: set[int] = field(default_factory=set)
    """Open layers, and maps, of VDIs that are attached: what is stored there changes."""

    @property
    def frozen(self) -> set[int]:
        """Layers that get no new objects; those of their objects that no map names may go."""
        return self.layers - self.open - self.building

    @property
    def pools(self) -> set[int]:
        """The pools in which the family may keep objects alive."""
        if not (self.maps or self.building):
            return set()
        layers = self.layers | self.open | self.building | {root.map for root in self.maps}
        return set(map(pool_of_layer, layers))


class EmptyPools(NamedTuple):
    """Pools in which nothing is kept, as long as the condition holds."""

    pools: frozenset[int]
    condition: Unchanged
    fence: Put
    """Makes everybody start over who is about to create a layer, and so ask for its pool again."""
    users: dict[int, int]
    """Each of the other pools -> a family that uses it."""


class RootReader:
    """Reads roots from etcd."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._feed = ChangeFeed(store, keys)
        self._index: RootIndex | None = None
        self._used_at = 0.0
        self._turn = trio.Lock()
        self.lacks_history = False
        """The last changes took a listing. They always do if etcd's user may not read all keys."""

    @asynccontextmanager
    async def current(self) -> AsyncIterator[RootIndex]:
        """Bring the index up to date, and keep it as it is during the block.

        After a restore, or a long gap in etcd's history, it is a new object.

        Raises:
            ProtocolError: a record cannot be read.
        """
        async with self._turn:
            revision = self._feed.revision
            if self._index is None or not await self._feed.advance(self._index.apply):
                known, self._index = self._index, None
                self._index = await self._list(known)
                self.lacks_history = self._index is known
            elif self._feed.revision != revision:
                self.lacks_history = False
            self._used_at = trio.current_time()
            self._index.check()
            yield self._index

    async def _list(self, known: RootIndex | None) -> RootIndex:
        voucher = self._feed.voucher
        found = await self._feed.begin(self._keys.root)
        revision = self._feed.revision
        if known and voucher == self._feed.voucher and await _catch_up(known, found, revision):
            return known
        index = RootIndex(self._keys, revision)
        await in_turns(index.add, found)
        return index

    def release_if_idle(self) -> None:
        """Free the memory of an index that nobody has used for a while."""
        if not self._turn.locked() and trio.current_time() > self._used_at + IDLE_S:
            self._index = None

    async def all(self) -> dict[int, Roots]:
        """Read the roots of all families. Raises ProtocolError: a record cannot be read."""
        async with self.current() as index:
            turn = Turn()
            return {family: await gather(index, family, turn) for family in index.families}

    async def of(self, family: int) -> Roots:
        """Read the roots of a family. Raises ProtocolError: any family's record cannot be read."""
        async with self.current() as index:
            return await gather(index, family, Turn())

    async def of_layers(self, layers: Collection[int]) -> dict[int, Roots]:
        """Like `all`, for the families of some layers."""
        async with self.current() as index:
            families = {entry.family for entry in map(index.layer, layers) if entry}
            turn = Turn()
            return {family: await gather(index, family, turn) for family in families}

    async def of_tag(self, tag: int) -> dict[int, Roots]:
        """Like `all`, for the families with one tag."""
        async with self.current() as index:
            families, turn = [each for each in index.families if tag_of(each) == tag], Turn()
            return {family: await gather(index, family, turn) for family in families}

    async def pools_of(self, family: int) -> set[int]:
        """Return `Roots.pools`, at the same cost for a family of any size."""
        async with self.current() as index:
            return index.families[family].pools if family in index.families else set()

    async def read_maps(self, family: int, read: Callable[[RootMap], Awaitable[None]]) -> Roots:
        """Call `read` on every map of a family; return the roots from before the first call.

        Maps change while they are read: a snapshot takes over a reference from its VDI, and the VDI
        drops it. Reading the roots before that and the VDI's map after it would miss the object. So
        the roots are reread after the maps, until no map is new or has taken over references since
        it was read. Only then is an object that no map named known to be dead.

        Raises:
            RetryableError: a map is taking too long to build.
            SheepError: of `read`.
            ProtocolError: see `of`.
        """
        first = roots = await self.of(family)
        seen: dict[int, int] = {}
        give_up = trio.current_time() + BUILDING_PATIENCE_S
        while True:
            known = [root for root in roots.maps if root.map not in roots.building]
            unread = [root for root in known if root.touched > seen.get(root.map, -1)]
            for root in unread:
                await read(root)
                seen[root.map] = roots.revision
            if not unread and not roots.building:
                return first
            if not unread:
                if trio.current_time() > give_up:
                    raise RetryableError("a snapshot, clone or copy is taking a long time")
                await trio.sleep(BUILDING_POLL_S)
            roots = await self.of(family)

    async def empty_pools(self, among: Collection[int]) -> EmptyPools:
        """Return the pools in `among` that no VDI or snapshot uses, not even in the trash.

        Raises:
            ProtocolError: a record cannot be read, so nobody knows what it uses.
        """
        # Whoever makes a layer takes a number for it, in the same transaction.
        counter = self._keys.counter("layer")
        last = await self._store.get(counter)
        users: dict[int, list[int]] = {}
        async with self.current() as index:
            turn = Turn()
            for family, entries in index.families.items():
                for pool in entries.pools.intersection(among):
                    users.setdefault(pool, []).append(family)
                await turn.give_way()
        return EmptyPools(
            frozenset(among).difference(users),
            Unchanged(counter, last.mod_revision if last else 0),
            Put(counter, last.value if last else b"1"),
            # It lasts, whether the oldest disks are deleted first or the newest.
            {pool: sorted(families)[len(families) // 2] for pool, families in users.items()},
        )


async def _catch_up(index: RootIndex, listing: list[KeyValue], revision: int) -> bool:
    """Apply what differs in a listing. False: that is too much, or etcd went back."""
    put, deleted, turn = [], index.known_keys(), Turn()
    for kv in listing:
        deleted.discard(kv.key)
        if kv.mod_revision > index.revision:
            put.append(kv)
        elif not index.has(kv):
            return False
        await turn.give_way()
    if revision <= index.revision or len(put) + len(deleted) > CHANGES_AT_ONCE:
        return False
    index.apply(Revision(revision, put, sorted(deleted)))
    return True


def root_map(index: RootIndex, entry: Entry) -> RootMap:
    """Describe the map of a VDI or snapshot."""
    born = index.layer(entry.layer)
    settled = entry.vdi is None or entry.vdi.clean
    return RootMap(entry.layer, entry.maps, entry.what, settled, born.revision if born else 0)


async def gather(index: RootIndex, family: int, turn: Turn) -> Roots:
    """Return a family's roots. The index must not change meanwhile."""
    roots, maps = Roots(family, index.revision), {}
    for key, entry in index.families[family].items() if family in index.families else ():
        if entry.kind is Kind.MAP:
            maps[key] = root_map(index, entry)
        else:
            (roots.layers if entry.kind is Kind.LAYER else roots.building).add(entry.layer)
        if vdi := entry.vdi:
            roots.open |= entry.open
            if index.is_locked(vdi.id):
                roots.held |= {vdi.layer, vdi.next, vdi.map} - {0}
        await turn.give_way()
    roots.maps = [maps[key] for key in sorted(maps)]
    return roots
