"""This node's objects, its place in the cluster, and its peers: what all parts of a replica use."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

import trio
import trio.lowlevel

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import (
    SheepError,
    UnreachableError,
)
from sheepfs.core.pools import copies_in
from sheepfs.core.room import is_mirrored
from sheepfs.core.wire import Buffer, Header
from sheepfs.net.link import Link
from sheepfs.net.object_lists import PIECE
from sheepfs.net.router import Router
from storaged.replica.damage import DAMAGED, DamageRecord, Problem
from storaged.replica.diskwork import DiskWork
from storaged.replica.gate import Gate
from storaged.replica.given_up import GivenUp
from storaged.replica.joining import Joins
from storaged.replica.pack_access import PackAccess
from storaged.replica.patching import apply_patch
from storaged.store.directory import Directory
from storaged.store.entry import StoredObject
from storaged.store.patch import Patch
from storaged.store.store import Store

TIMEOUT_S = 5.0
RETRY_DELAY_S = 0.1
PATIENCE_S = 2.0
"""How long to wait for a peer to be reachable while requests wait for its answer."""


class Peers:
    """The other nodes, as one node sees them."""

    def __init__(self, router: Router, gate: Gate) -> None:
        self._router = router
        self._gate = gate

    def can_reach(self, node: int) -> bool:
        """Return whether there is a live link to a node."""
        return self._router.link(node) is not None

    def link(self, node: int) -> Link:
        """Return the live link to a node. Raises UnreachableError."""
        link = self._router.link(node)
        if link is None:
            raise UnreachableError(f"node {node} cannot be reached")
        return link

    def source(self, pool: int, pg: int) -> Link:
        """Return a live link to a sync member of a group; the choice rotates by group.

        Raises UnreachableError: there is none but this node.
        """
        others = [n for n in self._gate.map.pools[pool][pg].sync if n != self._gate.node]
        turn = pg % len(others) if others else 0
        for node in others[turn:] + others[:turn]:
            if self.can_reach(node):
                return self.link(node)
        raise UnreachableError("no sync member of the group can be reached")

    async def ask(
        self,
        link: Link,
        op: int,
        oid: int,
        payload: Buffer = b"",
        *,
        timeout_s: float = TIMEOUT_S,
        **fields: int,
    ) -> tuple[Header, bytes]:
        """Send a request on an object and wait for the reply. Raises as `Link.call`."""
        pool, pg = self._gate.place_of(oid)
        return await link.call(
            op, payload, oid=oid, pool=pool, pg=pg, epoch=self._gate.map.epoch,
            timeout_s=timeout_s, **fields,
        )  # fmt: skip

    async def pull(
        self, link: Link, oid: int, digests: bytes, **fields: int
    ) -> tuple[Header, Buffer]:
        """Ask for the blocks of an object that have other checksums. Raises as `Link.call`."""
        pool, pg = self._gate.place_of(oid)
        return await link.pull(
            digests, oid=oid, pool=pool, pg=pg, epoch=self._gate.map.epoch, timeout_s=TIMEOUT_S,
            **fields,
        )  # fmt: skip


@dataclass(slots=True)
class Counters:
    """Events since the start, shown in STATUS."""

    corrupt_blocks: int = 0
    repaired_blocks: int = 0
    restored_objects: int = 0
    """Objects that were missing here and came back from a peer."""
    unverified_objects: int = 0
    """Always 0, since a crash leaves no object unverified. It is a released metric."""
    pulled_objects: int = 0
    pulled_bytes: int = 0


class Local:
    """One node's objects, its disk, its place in the cluster map, and its peers.

    `map_changed` is set, and replaced by another event, when a new map is there.
    """

    def __init__(
        self,
        directory: Directory,
        store: Store,
        node: int,
        incarnation: int,
        router: Router,
        on_disk_error: Callable[[SheepError], None],
    ) -> None:
        self.directory = directory
        self.store = store
        self.disk = DiskWork(on_disk_error)
        self.gate = Gate(node, incarnation)
        self.peers = Peers(router, self.gate)
        self.joins = Joins(self.gate, lambda pool, pg: len(store.groups.members(pool, pg)) > 0)
        self.given_up = GivenUp(self.gate, store)
        self.damage = DamageRecord(self.gate.place_of)
        self.packs = PackAccess(store, self.gate, self.damage)
        self.counters = Counters()
        self.rollbacks = 0
        """How often a resync has replaced a copy by an older one after an outage."""
        self.awaited: set[int] = set()
        """Objects that are being resynced for their holder."""
        self.map_changed = trio.Event()

    def set_map(self, cluster_map: ClusterMap) -> None:
        """Take a newer map."""
        self.store.groups.set_counts(
            {pool: len(groups) for pool, groups in cluster_map.pools.items()}
        )
        self.gate.set_map(cluster_map)
        self.damage.follow_splits(cluster_map, self.store.groups.may_have_objects)
        self.joins.current()  # It forgets all others.
        self.map_changed.set()
        self.map_changed = trio.Event()

    def version(self, oid: int) -> int:
        """Return the version of an object, 0 if it is not here or the disk has failed."""
        try:
            entry = self.store.get(oid)
        except SheepError:
            return 0
        return entry.version if entry else 0

    async def list_group(
        self, pool: int, pg: int, least: int = 0, end: int | None = None
    ) -> list[StoredObject]:
        """Return what this node has of a group, with ids from `least` to before `end`.

        Works in batches, like a list for a peer, so that the event loop does not stall.
        """
        found: list[StoredObject] = []
        while piece := self.store.list(pool, pg, least=least, most=PIECE):
            least = piece[-1].oid + 1
            if end is not None and least > end:
                return found + [info for info in piece if info.oid < end]
            found += piece
            await trio.lowlevel.checkpoint()
        return found

    def is_in_sync(self, oid: int) -> bool:
        """Return whether this node's copy of an object is known to equal a sync member's."""
        return self.gate.node in self.gate.group_of(oid).sync or oid in self.joins.of(oid).in_sync

    def found_corrupt(self, oid: int, blocks: int) -> None:
        """Count and record an object's blocks that failed their checksums."""
        self.counters.corrupt_blocks += blocks
        known = self.damage.get(oid, DAMAGED) or Problem(oid, DAMAGED, is_final=False)
        self.damage.add(replace(known, seen=max(blocks, known.seen)))

    def unrepaired_blocks(self) -> int:
        """Return the corrupt blocks of objects that are still damaged.

        The counters cannot tell: a block may be found twice, and an object be replaced or deleted.
        """
        return sum(
            len(problem.blocks) or problem.seen
            for problem in self.damage.of(DAMAGED)
            if (entry := self.store.get(problem.oid)) and entry.damaged
        )

    def resync_floor(self, pool: int, pg: int, oid: int | None = None) -> int:
        """Return the bytes above the reserve that copies of a group's objects must leave (I14)."""
        space, join = self.directory.space, self.joins.of_group(pool, pg)
        if oid in self.awaited and self.gate.node in self.gate.map.pools[pool][pg].sync:
            return space.holder_floor  # Until it is equal, no discard of it can make room.
        if not self.gate.map.writable(pool, pg) or (pool, pg) in self.gate.peering:
            return space.resync_floor  # Until the group takes writes, no discard can make room.
        if not self.joins.is_current(join) or join.is_complete:
            return 0
        has_copy = oid is not None and self.store.has(oid)
        if has_copy or is_mirrored(self.gate.map, pool, pg, self.gate.node):
            return space.recovery_floor
        group = self.gate.map.pools[pool][pg]
        takes_over = bool(group.former) or len(group.sync) >= copies_in(pool)
        return space.rejoin_floor if join.had_objects and not takes_over else space.rebuild_floor

    async def patch(
        self, oid: int, patch: Patch, *, check: Callable[[], None] = lambda: None
    ) -> None:
        """Change a held object. Raises NoSpaceError, DiskError.

        `check` may raise, in the step in which the change begins.
        """

        def floor() -> int:
            check()
            return self.resync_floor(*self.gate.place_of(oid), oid)

        await apply_patch(self.store, oid, patch, floor)
        if patch.damaged:
            self.damage.examine_soon(oid, DAMAGED)
