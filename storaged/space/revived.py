"""Finding deleted objects that an older data directory has brought back.

A joining node quarantines them as strays. They survive only where a group had lost all members:
peering cannot tell them from objects that the other nodes have lost. The maps can, afterwards.

Always holds:
- Restored metadata may lack layers and attaches, so their absence proves nothing there (I4).
- A layer that a map names, even a stale one, goes back to that map's family.
- Nothing is done while a node can bring a newer map.
- An open layer is swept only by a map that nobody changed while all its replicas were read.
- A discard writes the map after the object. So an object that is newer than its map stays: a later
  holder made it, or every copy of the map is stale.
- What is done is stored in etcd, so a new run or a new leader does only the rest (I16).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator
from math import inf

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import RecoveringError, SheepError
from sheepfs.core.geometry import MAP_ENTRIES_PER_OBJECT, copies_of, layer_of, tag_of
from sheepfs.core.records import FencingRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.outage_records import SEARCHED, SWEPT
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
SLICE_S = 10.0
"""An attempt begins no further family after so long: reclaim and the trash wait for it."""
LAYERS_AT_ONCE = 1000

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
            if (outage := gate.map.last_outage) > self._outage:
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
        self, catalog: Catalog, replica: Replica, families: FamilyReading, check_maps: Check
    ) -> None:
        self._catalog = catalog
        self._gate = replica.gate
        self._store = replica.store
        self._families = families
        self._check_maps = check_maps

    async def record(self, outage: int) -> bool:
        """Return whether that is done. Raises SheepError; safe to repeat."""
        outages, name = self._catalog.outages, f"{SEARCHED}{self._gate.node}"
        if (await outages.get(name)).epoch != outage:
            if not await self._search():
                return False
            await outages.put(name, outage)
        return True

    async def _search(self) -> bool:
        catalog, before, turn = self._catalog, self._gate.map, Turn()
        if not _is_complete(before):
            return False
        # Objects first: a layer has its record before it has any.
        unknown: set[int] = set()
        for oids in self._store.directory.catalog.ids():
            unknown.update(map(layer_of, oids))
            await turn.give_way()
        layers = sorted(unknown)
        for first in range(0, len(layers), LAYERS_AT_ONCE):
            some = {catalog.keys.layer(each): each for each in layers[first:][:LAYERS_AT_ONCE]}
            unknown -= {some[kv.key] for kv in (await catalog.store.read([*some], (), 0)).found}
        if not unknown or await catalog.store.get(catalog.keys.fencing):
            return True
        await self._check_maps()
        owners = await self._owners(unknown)
        for layer, family in sorted(owners.items()):
            if self._gate.map.epoch != before.epoch:
                return False
            if await catalog.layers.remember(layer, family):
                log.warning("layer %#x was deleted, and an older directory brought it back", layer)
                await _request_reclaim(catalog, await catalog.roots.of(family))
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
        stored = await catalog.outages.get(SWEPT)
        if stored.epoch == outage and not stored.layers:
            return True
        if not _is_complete(before):
            return False
        await self._check_maps()
        families = await catalog.roots.all()
        if stored.epoch != outage:
            for roots in families.values():
                await _request_reclaim(catalog, roots)
            self._unswept = {family: set(roots.open) for family, roots in families.items()}
        elif outage != self._outage:
            left = stored.layer_ids()
            self._unswept = {family: roots.layers & left for family, roots in families.items()}
        self._outage = outage
        await self._sweep_some(families, before.epoch)
        left = set[int]().union(*self._unswept.values())
        await catalog.outages.put(SWEPT, outage, left)
        return not left

    async def _sweep_some(self, families: dict[int, Roots], epoch: int) -> None:
        until, turn = trio.current_time() + SLICE_S, Turn()
        for family in list(self._unswept):
            await turn.give_way()
            if self._gate.map.epoch != epoch or trio.current_time() > until:
                return
            # To the end of the queue, so that one that keeps failing starves no other.
            layers = self._unswept[family] = self._unswept.pop(family)
            roots = families.get(family) or Roots(family, 0)
            if layers & roots.frozen:
                await _request_reclaim(self._catalog, roots)
            layers &= roots.open
            try:
                if not layers.isdisjoint(roots.detached):
                    await self._sweep_family(roots, layers, epoch)
            except SheepError as error:
                log.info("the sweep of family %#x waits: %s", family, error)

    async def _sweep_family(self, roots: Roots, layers: set[int], epoch: int) -> None:
        """Sweep those of `layers` that have no holder, and remove them from the set."""
        catalog = self._catalog
        detached = {layer: vdi for layer, vdi in roots.detached.items() if layer in layers}
        versions = {root: await self._families.versions(root) for _, root in detached.values()}
        live = (await self._families.read(roots.family, every_replica=True)).live
        after = await catalog.roots.of(roots.family)
        fencing = await catalog.records.get(catalog.keys.fencing, FencingRecord) or FencingRecord()
        for layer, (generation, root) in sorted(detached.items() & after.detached.items()):
            if generation >= fencing.generation:
                for order in _orders(layer, live.get(layer, Indexes()), versions[root]):
                    await self._carry_out(order, epoch)
            layers.discard(layer)

    async def _carry_out(self, order: Order, epoch: int) -> None:
        outcome = await self._tell_all(order) if self._gate.map.epoch == epoch else None
        if outcome is not None and outcome.removed:
            log.info("layer %#x: quarantined %d unused replicas", order.layer, outcome.removed)
        if outcome is None or outcome.left or self._gate.map.epoch != epoch:
            raise RecoveringError("objects are busy, or the cluster map has changed")


def _orders(layer: int, named: Indexes, versions: dict[int, int]) -> Iterator[Order]:
    """Yield the orders for an open layer, given the version of each of its VDI's map objects."""
    ranges = named.ranges()
    for index, version in versions.items():
        start, end = index * MAP_ENTRIES_PER_OBJECT, (index + 1) * MAP_ENTRIES_PER_OBJECT
        live = [(first, last) for first, last in ranges if first < end and last > start]
        if version:  # Else the order would be that for a frozen layer.
            order = Order(layer, live, keep_maps=True, start=start, end=end, below=version)
            yield from order.parts()


async def _request_reclaim(catalog: Catalog, roots: Roots) -> None:
    """Request a family's reclaim, unless a map has one copy: peering cannot tell if it is stale."""
    if all(copies_of(root.map) > 1 for root in roots.maps):
        await catalog.reclaim.add(roots.family)


def _is_complete(cluster_map: ClusterMap) -> bool:
    """Return whether every node is up and has resynced."""
    return not (
        any(node.state is NodeState.DOWN for node in cluster_map.nodes.values())
        or any(group.joining for groups in cluster_map.used_pools.values() for group in groups)
    )
