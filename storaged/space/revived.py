"""Finding deleted objects that an older data directory has brought back.

A joining node quarantines them as strays. They survive only where a group had lost all members:
peering cannot tell them from objects that the other nodes have lost. The maps can, afterwards.

Always holds:
- Restored metadata may lack layers and attaches, so their absence proves nothing there (I4).
- A layer that a map names, even a stale one, goes back to that map's family.
- An open layer is swept only by a map that nobody changed while all its replicas were read, while
  no node can bring a newer one. What later holders create has higher versions, and stays.
- Nothing is stored: a new run, or a new leader, begins again.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from math import inf

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import RecoveringError, SheepError
from sheepfs.core.geometry import SEQUENCE_BITS, layer_of, tag_of
from sheepfs.core.records import FencingRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.roots import Roots
from sheepfs.turns import Turn
from storaged.replica.replica import Replica
from storaged.space.families import FamilyReading
from storaged.space.live import Indexes, Order
from storaged.space.removal import RemovalCounts

log = logging.getLogger(__name__)

DELAY_S = 30.0
"""After an outage, and at least between two attempts."""
BACKOFF = 0.1
"""Attempts are apart by this share of the time since the outage."""
LONGEST_DELAY_S = 3600.0

Check = Callable[[], Awaitable[None]]


class AfterOutage:
    """Repeats some work after each outage until it returns True. It is told the outage's epoch."""

    def __init__(self, replica: Replica, work: Callable[[int], Awaitable[bool]]) -> None:
        self._gate = replica.gate
        self._work = work
        self._epoch = self._outage = 0
        self._since = 0.0
        self._due = inf

    async def look(self) -> None:
        """Make an attempt, if one is due."""
        gate, now = self._gate, trio.current_time()
        if gate.map.epoch != self._epoch:
            self._epoch = gate.map.epoch
            if (outage := _last_outage(gate.map)) > self._outage:
                self._outage, self._since, self._due = outage, now, now + DELAY_S
        if now < self._due or gate.map.restore or gate.peering or not gate.is_known:
            return
        pause_s = min(max(DELAY_S, BACKOFF * (now - self._since)), LONGEST_DELAY_S)
        try:
            if await self._work(self._outage):
                pause_s = inf
        except SheepError as error:
            log.info("the search for deleted objects that came back waits: %s", error)
        self._due = trio.current_time() + pause_s


class ForgottenLayers:
    """Each node's part: gives its layers their records back, since reclaim sees no others."""

    def __init__(
        self, catalog: Catalog, replica: Replica, families: FamilyReading, check_etcd: Check
    ) -> None:
        self._catalog = catalog
        self._store = replica.store
        self._families = families
        self._check_etcd = check_etcd

    async def record(self, outage: int) -> bool:
        """Return whether that is done. Raises SheepError; safe to repeat."""
        catalog, turn = self._catalog, Turn()
        # Objects first: a layer has its record before it has any.
        unknown: set[int] = set()
        for oids in self._store.directory.catalog.ids():
            unknown.update(map(layer_of, oids))
            await turn.give_way()
        unknown -= await catalog.layers.all()
        if not unknown or await catalog.store.get(catalog.keys.fencing):
            return True
        await self._check_etcd()
        owners = await self._owners(unknown)
        for layer, family in sorted(owners.items()):
            if await catalog.layers.remember(layer, family):
                log.warning("layer %#x was deleted, and an older directory brought it back", layer)
        return owners.keys() == unknown

    async def _owners(self, layers: set[int]) -> dict[int, int]:
        """Return layer -> the family that uses it, or one of its own; leave out doubtful ones."""
        owners = {layer: layer for layer in layers}
        tags = set(map(tag_of, layers))
        for family, roots in (await self._catalog.roots.all()).items():
            used = {*roots.open, *roots.building, *(root.map for root in roots.maps)}
            if used and tag_of(family) in tags:
                try:
                    used.update((await self._families.read(family, every_replica=True)).live)
                except SheepError as error:
                    log.info("layers that family %#x may name stay for now: %s", family, error)
                    tags.remove(tag_of(family))
            owners |= dict.fromkeys(used & layers, family)
        return {layer: family for layer, family in owners.items() if tag_of(layer) in tags}


class OutageSweep:
    """The leader's part: reclaims all families, and sweeps each open layer once it has no holder.

    `check_maps` raises SheepError if etcd is outdated, or histories have diverged.
    """

    def __init__(
        self,
        catalog: Catalog,
        replica: Replica,
        families: FamilyReading,
        check_maps: Check,
        tell_all: Callable[[Order], Awaitable[RemovalCounts | None]],
    ) -> None:
        self._catalog = catalog
        self._gate = replica.gate
        self._families = families
        self._check_maps = check_maps
        self._tell_all = tell_all
        self._outage = 0
        self._unswept: dict[int, set[int]] = {}
        """Family -> layers that were open after that outage."""

    async def sweep(self, outage: int) -> bool:
        """Return whether nothing is left to do. Raises SheepError; safe to repeat."""
        catalog, before = self._catalog, self._gate.map
        if not _is_complete(before):
            return False
        await self._check_maps()
        families = await catalog.roots.all()
        if outage != self._outage:
            for family in families:
                await catalog.reclaim.add(family)
            self._unswept = {family: set(roots.open) for family, roots in families.items()}
            self._outage = outage
        for family, layers in self._unswept.items():
            if self._gate.map.epoch != before.epoch:
                return False
            roots = families.get(family) or Roots(family, 0)
            if layers & roots.frozen:
                await catalog.reclaim.add(family)
            layers &= roots.open
            try:
                if not layers.isdisjoint(roots.detached):
                    await self._sweep_family(roots, layers, before.epoch)
            except SheepError as error:
                log.info("the sweep of family %#x waits: %s", family, error)
        return not any(self._unswept.values())

    async def _sweep_family(self, roots: Roots, layers: set[int], epoch: int) -> None:
        """Sweep those of `layers` that have no holder, and remove them from the set."""
        catalog = self._catalog
        live = (await self._families.read(roots.family, every_replica=True)).live
        after = await catalog.roots.of(roots.family)
        fencing = await catalog.records.get(catalog.keys.fencing, FencingRecord) or FencingRecord()
        for layer, generation in sorted(roots.detached.items() & after.detached.items()):
            if layer in layers and generation >= fencing.generation:
                named = live.get(layer, Indexes()).ranges()
                below = (generation + 1) << SEQUENCE_BITS
                for order in Order(layer, named, keep_maps=True, below=below).parts():
                    await self._carry_out(order, epoch)
            layers.discard(layer)

    async def _carry_out(self, order: Order, epoch: int) -> None:
        outcome = await self._tell_all(order) if self._gate.map.epoch == epoch else None
        if outcome is not None and outcome.removed:
            log.info("layer %#x: quarantined %d unused replicas", order.layer, outcome.removed)
        if outcome is None or outcome.left or self._gate.map.epoch != epoch:
            raise RecoveringError("objects are busy, or the cluster map has changed")


def _last_outage(cluster_map: ClusterMap) -> int:
    """Return the last epoch in which a group had lost all members; 0: never."""
    return max((group.lost for groups in cluster_map.pools.values() for group in groups), default=0)


def _is_complete(cluster_map: ClusterMap) -> bool:
    """Return whether every node is up and has resynced."""
    return not (
        any(node.state is NodeState.DOWN for node in cluster_map.nodes.values())
        or any(group.joining for groups in cluster_map.used_pools.values() for group in groups)
    )
