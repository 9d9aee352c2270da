"""The roots that keep objects alive: the maps, open layers and layers being built of each family.

Always holds:
- Roots are read all at one revision of etcd, and all of them or none: an unreadable record blocks
  all removal (I4).
- Reading one family fetches only its own records. The set of their keys is cached; all changes
  since the last read, by anybody, are fetched with them in one snapshot.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

import trio
import trio.lowlevel

from sheepfs.core.errors import ProtocolError, RetryableError
from sheepfs.core.geometry import copies_of
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue, Put, Unchanged
from sheepfs.core.names import snapshot_file
from sheepfs.core.records import LayerRecord, SnapshotRecord, TrashRecord, VdiRecord
from sheepfs.metadata.store import Store

RECORDS_AT_ONCE = 100
"""Records decoded before other tasks get their turn: some milliseconds."""
SPARE_RECORDS = 16
BUILDING_PATIENCE_S = 5.0
BUILDING_POLL_S = 0.2
"""Timeout and poll interval for waiting on a map of the family that is being built."""
_Record: TypeAlias = VdiRecord | SnapshotRecord | LayerRecord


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
    unsettled: set[int] = field(default_factory=set)
    """Open layers of VDIs that are not clean: a holder may be about to name any object there."""
    detached: dict[int, tuple[int, RootMap]] = field(default_factory=dict)
    """The only open layer of each clean VDI without a holder -> its generation and its map."""

    @property
    def frozen(self) -> set[int]:
        """Layers that get no new objects; those of their objects that no map names may go."""
        return self.layers - self.open - self.building

    @property
    def pools(self) -> set[int]:
        """The pools, by number of copies, in which the family may keep objects alive."""
        if not (self.maps or self.building):
            return set()
        layers = self.layers | self.open | self.building | {root.map for root in self.maps}
        return set(map(copies_of, layers))


class EmptyPools(NamedTuple):
    """Pools, by number of copies, in which nothing is kept, as long as the condition holds."""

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
        self._revision = 0
        """Revision of the cached families, not counting deletions; 0: nothing is cached."""
        self._voucher = b""
        """The `fencing` record at that revision (see `Store.trust`)."""
        self._families: dict[int, dict[str, list[str]]] = {}
        """Family -> the key of each of its records -> those of that one's lock and map layer."""
        self._family: dict[str, int] = {}
        self._most_cached = 0
        """Deletions show only when their family is read, so a doubled cache starts over."""
        self._unreadable: set[str] = set()
        self._turn = trio.Lock()

    async def all(self) -> dict[int, Roots]:
        """Read the roots of all families. Raises ProtocolError: a record cannot be read."""
        found, revision = await self._store.list(self._keys.root)
        return await self._gathered(found, revision)

    async def of(self, family: int) -> Roots:
        """Read the roots of a family. Raises ProtocolError: any family's record cannot be read."""
        async with self._turn:
            while True:
                if not self._revision or len(self._family) > self._most_cached:
                    await self._begin()
                wanted = self._wanted(family)
                found, changed, revision, _ = await self._store.read(
                    sorted(wanted), [self._keys.root], self._revision
                )
                if self._voucher != _voucher(self._keys, found) or revision < self._revision:
                    # It was restored from older data: what had gone may be back.
                    self._revision = 0
                    continue
                await self._sort(changed)
                # Only now, so that after a cancellation the same changes are fetched again.
                self._revision = revision
                if wanted == self._wanted(family):
                    break
            for key in wanted.difference(kv.key for kv in found):
                self._forget(key)
        return (await self._gathered(found, revision)).get(family) or Roots(family, revision)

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
        for roots in (await self.all()).values():
            for pool in roots.pools.intersection(among):
                users.setdefault(pool, []).append(roots.family)
            await trio.lowlevel.checkpoint()
        return EmptyPools(
            frozenset(among).difference(users),
            Unchanged(counter, last.mod_revision if last else 0),
            Put(counter, last.value if last else b"1"),
            # It lasts, whether the oldest disks are deleted first or the newest.
            {pool: sorted(families)[len(families) // 2] for pool, families in users.items()},
        )

    async def _begin(self) -> None:
        """Find out which records there are."""
        found, revision = await self._store.list(self._keys.root)
        self._revision = 0
        self._families.clear()
        self._family.clear()
        self._unreadable.clear()
        self._voucher = _voucher(self._keys, found)
        await self._sort(found)
        self._most_cached = 2 * len(self._family) + SPARE_RECORDS
        self._revision = revision

    def _wanted(self, family: int) -> set[str]:
        own = self._families.get(family, {})
        return {self._keys.fencing}.union(self._unreadable, own, *own.values())

    async def _sort(self, changed: list[KeyValue]) -> None:
        """Note which family each record belongs to now."""
        for count, kv in enumerate(changed, 1):
            if kv.key.startswith(self._keys.locks):
                continue
            self._forget(kv.key)
            try:
                record = self._decoded(kv)
            except ProtocolError:
                self._unreadable.add(kv.key)
                continue
            if record is not None:
                related = self._families.setdefault(record.family, {}).setdefault(kv.key, [])
                self._family[kv.key] = record.family
                if not isinstance(record, LayerRecord):
                    related.append(self._keys.layer(record.map))
                if isinstance(record, VdiRecord):
                    related.append(self._keys.lock(record.id))
            if count % RECORDS_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()

    def _forget(self, key: str) -> None:
        """A record is gone, or may belong to another family now; locks come and go."""
        self._unreadable.discard(key)
        family = self._family.pop(key, None)
        if family is not None:
            del self._families[family][key]
            if not self._families[family]:
                del self._families[family]

    def _decoded(self, kv: KeyValue) -> _Record | None:
        """Return the record of a key that may keep objects alive; None for all other keys.

        Raises:
            ProtocolError: it cannot be read.
        """
        keys, key = self._keys, kv.key
        try:
            if key.startswith(keys.vdis):
                return VdiRecord.decode(kv.value)
            if key.startswith(keys.snapshots):
                return SnapshotRecord.decode(kv.value)
            if key.startswith(keys.trash):
                trashed = TrashRecord.decode(kv.value)
                kind = SnapshotRecord if trashed.tag else VdiRecord
                return kind.decode(trashed.record.encode())
            for prefix in (keys.building, keys.layers):
                if key.startswith(prefix):
                    int(key.removeprefix(prefix))
                    return LayerRecord.decode(kv.value)
        except (ProtocolError, ValueError) as error:
            raise ProtocolError(
                f"etcd key {key!r} cannot be read, so nobody can tell what it uses: {error}"
            ) from error
        return None

    async def _gathered(self, found: list[KeyValue], revision: int) -> dict[int, Roots]:
        keys = self._keys
        families: dict[int, Roots] = {}
        revisions = {kv.key: kv.mod_revision for kv in found if kv.key.startswith(keys.layers)}
        locks = {kv.key for kv in found if kv.key.startswith(keys.locks)}
        for count, kv in enumerate(found, 1):
            record = self._decoded(kv)
            if record is not None:
                roots = families.setdefault(record.family, Roots(record.family, revision))
                if isinstance(record, LayerRecord):
                    is_building = kv.key.startswith(keys.building)
                    layers = roots.building if is_building else roots.layers
                    layers.add(int(kv.key.rpartition("/")[2]))
                else:
                    touched = revisions.get(keys.layer(record.map), 0)
                    settled = not isinstance(record, VdiRecord) or record.clean
                    what = self._what(kv)
                    roots.maps.append(RootMap(record.map, record.maps, what, settled, touched))
                if isinstance(record, VdiRecord):
                    roots.open |= {record.layer, record.next} - {0}
                    if not record.clean:
                        roots.unsettled |= {record.layer, record.next} - {0}
                    if keys.lock(record.id) in locks:
                        roots.held |= {record.layer, record.next, record.map} - {0}
                    elif record.clean and not record.next:
                        roots.detached[record.layer] = record.generation, roots.maps[-1]
            if count % RECORDS_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()
        return families

    def _what(self, kv: KeyValue) -> str:
        """Describe the owner of a record's map, for messages."""
        keys = self._keys
        if kv.key.startswith(keys.trash):
            item = TrashRecord.decode(kv.value)
            file = snapshot_file(item.name, item.tag) if item.tag else item.name
            return f"{file} in the trash"
        if kv.key.startswith(keys.snapshots):
            return f"snapshot {kv.key.removeprefix(keys.snapshots)}"
        return f"VDI {kv.key.removeprefix(keys.vdis)}"


def _voucher(keys: Keys, found: list[KeyValue]) -> bytes:
    return next((kv.value for kv in found if kv.key == keys.fencing), b"")
