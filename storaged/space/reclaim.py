"""Reclaim: the leader has all nodes delete the objects that no map names any more.

Always holds:
- An object is removed only if its layer was frozen before the first map was read, and no root's map
  named it (`LayerCatalog.read_maps`; docs/internals/snapshots.md says why that needs no lock).
  Open layers have the rules of revived.py.
- If a map may be changing, or its replicas may differ, a reference in any replica counts.
- A map that cannot be read, or may be stale, stops the family's reclaim: what it names is unknown.
- Nothing is freed if etcd was restored from older data: it would miss references.
- `reclaim/<family>` stays until every node in the map has done its part while none was resyncing.
  So deleted objects come back neither from a node that was down, nor from one that copied them
  before its source removed them.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import MALFORMED, ProtocolError, SheepError, UnreachableError
from sheepfs.core.geometry import copies_of
from sheepfs.core.wire import FLAG_KEEP_MAPS, RANGE, Op
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.restore_hold import release_if_settled
from sheepfs.metadata.stale_maps import StaleMapError
from sheepfs.monitoring.logs import Complaint
from sheepfs.net.link import Link
from sheepfs.net.router import Router
from storaged.leader.leader import Leader
from storaged.replica.replica import Replica
from storaged.space.emptypools import EmptyPoolFinder
from storaged.space.families import FamilyReading
from storaged.space.live import Order, is_forgettable, orders
from storaged.space.removal import Removal, RemovalCounts
from storaged.space.revived import AfterOutage, ForgottenLayers, OutageSweep
from storaged.space.trash_keeper import TrashKeeper

log = logging.getLogger(__name__)

LOOK_EVERY_S = 5.0
ALL_EVERY_S = 3600.0
"""How often all families are checked without a request."""
AGAIN_S = 60.0
"""Delay before a family is retried because a node was down or resyncing."""
CALL_TIMEOUT_S = 60.0


class Reclaimer:
    """Purges the trash when it is due, and has every node remove what is dead.

    `check_etcd` raises SheepError if etcd's state is older than this node's; `check_maps` also if
    histories have diverged. `publish` is `Divergence.publish`, which every node repeats.
    """

    def __init__(
        self,
        catalog: Catalog,
        replica: Replica,
        removal: Removal,
        leader: Leader,
        router: Router,
        families: FamilyReading,
        check_etcd: Callable[[], Awaitable[None]],
        check_maps: Callable[[], Awaitable[None]],
        publish: Callable[[], Awaitable[None]],
    ) -> None:
        self._publish = publish
        self._check_etcd = check_etcd
        self._catalog = catalog
        self._trash = TrashKeeper(catalog)
        self._replica = replica
        self._removal = removal
        self._leader = leader
        self._router = router
        self._families = families
        self._empty_pools = EmptyPoolFinder(catalog, leader, check_etcd)
        forgotten = ForgottenLayers(catalog, replica, families, check_maps)
        self._forgotten = AfterOutage(replica, forgotten.record)
        sweep = OutageSweep(catalog, replica, families, check_maps, self._tell_all)
        self._sweep = AfterOutage(replica, sweep.sweep)
        self._building: dict[int, int] = {}
        """Layers seen while their map was being made -> their family."""
        self._all_at = trio.current_time() + ALL_EVERY_S
        self._again: dict[int, tuple[int, float]] = {}
        """Family -> the revision of its incomplete request, and when to retry."""
        self._held: dict[int, str] = {}
        """Family with a request -> why its maps may be stale."""

    def holds(self) -> list[str]:
        """Describe what reclaim waits for (I12)."""
        if not (self._held and self._leader.is_leader):
            return []
        more = f" in {len(self._held)} families of disks" * (len(self._held) > 1)
        return [f"space is not freed{more}: {self._held[min(self._held)]}"]

    async def run(self) -> None:
        """Handle reclaim requests while this daemon leads."""
        complaint = Complaint()
        async with self._catalog.reclaim.watch(LOOK_EVERY_S) as hints:
            async for _ in hints:
                try:
                    await self._publish()
                except SheepError as error:
                    log.debug("cannot record what this node has compared yet: %s", error)
                await self._forgotten.look()
                if self._leader.is_leader:
                    try:
                        await self._look()
                    except UnreachableError as error:
                        log.debug("reclaim waits: %s", error)
                    except SheepError as error:
                        if complaint.due():
                            log.warning("reclaim waits: %s", error)

    async def _look(self) -> None:
        cluster_map = self._replica.gate.map
        if cluster_map.restore or not cluster_map.epoch:
            if cluster_map.restore:
                await release_if_settled(self._catalog.store, self._catalog.keys, cluster_map)
            return
        await self._trash.look()
        await self._notice_abandoned()
        await self._sweep.look()
        if trio.current_time() >= self._all_at:
            self._all_at = trio.current_time() + ALL_EVERY_S
            for family in await self._catalog.roots.all():
                await self._catalog.reclaim.add(family)
        wanted = await self._catalog.reclaim.all()
        await self._empty_pools.look(self._replica.gate.map, wanted)
        self._held = {family: self._held[family] for family, _ in wanted if family in self._held}
        is_held = False
        if wanted:
            await self._check_etcd()
        for family, revision in wanted:
            if not self._leader.is_leader:
                return
            # Holds mostly end together, so the first one is tried at every look.
            is_probe = family in self._held and not is_held
            if not is_probe and self._again.get(family, (0, 0.0)) > (revision, trio.current_time()):
                continue  # A later request has a newer revision, and is handled at once.
            try:
                if await self.reclaim(family):
                    self._again.pop(family, None)
                    await self._catalog.reclaim.done(family, revision)
                else:
                    self._again[family] = revision, trio.current_time() + AGAIN_S
                self._held.pop(family, None)
            except StaleMapError as error:
                is_held, self._held[family] = True, str(error)
                self._again[family] = revision, trio.current_time() + AGAIN_S
            except SheepError as error:
                log.warning("reclaim of family %#x waits: %s", family, error)

    async def _notice_abandoned(self) -> None:
        """Request reclaim of the map objects left by a client that died while making a map."""
        now = await self._catalog.layers.all_building()
        gone = {layer: self._building[layer] for layer in self._building.keys() - now.keys()}
        self._building = now
        for family in set(gone.values()):
            roots = await self._catalog.roots.of(family)
            used = roots.open | {root.map for root in roots.maps}
            if any(layer not in used for layer, own in gone.items() if own == family):
                await self._catalog.reclaim.add(family)

    async def reclaim(self, family: int) -> bool:
        """Remove what no map of a family names; return whether every node has done it.

        Raises:
            SheepError: a map cannot be read, or a node does not answer. What was not removed
                stays for the next time.
        """
        named = await self._families.read(family)
        complete = True
        # Heirs first: then a base that goes with them need not be retired.
        for order in reversed(orders(named.family, named.live)):
            before = self._router.map
            outcome = await self._tell_all(order)
            if outcome is not None and outcome.removed:
                log.info("layer %#x: removed %d replicas", order.layer, outcome.removed)
            if outcome is None or _was_copied(order.layer, before, self._router.map):
                complete = False
                continue
            if outcome.left:
                complete = False  # Some objects were held, for a repair, say.
            elif is_forgettable(order):
                await self._catalog.layers.forget(order.layer)
        return complete

    async def _tell_all(self, order: Order) -> RemovalCounts | None:
        """Have every node carry out an order; None when some node could not be told."""
        removed = left = 0
        away = False
        for node in list(self._router.map.nodes.values()):
            if node.id == self._replica.gate.node:
                outcome = await self._removal.remove(order)
            elif node.state is NodeState.DOWN:
                away = True
                continue
            else:
                link = self._router.link(node.id)
                if link is None:
                    raise UnreachableError(f"node {node.id} cannot be reached")
                outcome = await tell(link, order)
            removed += outcome.removed
            left += outcome.left
        return None if away else RemovalCounts(removed, left)


def _was_copied(layer: int, before: ClusterMap, after: ClusterMap) -> bool:
    """Return whether nodes may have copied objects of a layer between two maps."""
    groups = before.pools.get(copies_of(layer), ())
    return any(group.joining for group in groups) or groups != after.pools.get(copies_of(layer), ())


async def tell(link: Link, order: Order) -> RemovalCounts:
    """Have a node carry out an order. Raises SheepError: perhaps it has not."""
    body = b"".join(RANGE.pack(*live) for live in order.live)
    flags = FLAG_KEEP_MAPS if order.keep_maps else 0
    part = {"offset": order.start, "span": order.end - order.start}
    if order.below:
        op, part["prev"] = Op.SWEEP, order.below
    elif order.is_whole:
        op, part = Op.RECLAIM, {}
    else:
        # A separate operation: an older version would ignore the range and reclaim the whole layer.
        op = Op.RECLAIM_PART
    _, answer = await link.call(
        op, body, flags=flags, version=order.layer, timeout_s=CALL_TIMEOUT_S, **part
    )
    try:
        told = json.loads(answer)
        return RemovalCounts(int(told["removed"]), int(told["left"]))
    except MALFORMED as error:
        raise ProtocolError(f"node {link.node} sent a bad RECLAIM reply: {answer!r}") from error
