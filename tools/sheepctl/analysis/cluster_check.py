"""Check that every object named by a map exists, and that every object is named by a map.

Always holds:
- It only reads; `repair` just triggers existing mechanisms (reclaim, replica repair).
- A live cluster changes during a scan, so only what consecutive scans find is reported.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import trio

from sheepfs.cluster.abandoned import abandoned, resync
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.space_used import stored_entries
from sheepfs.core.errors import (
    CorruptError,
    HeldElsewhereError,
    ObjectNotFoundError,
    VdiNotFoundError,
)
from sheepfs.core.geometry import data_object, layer_of, map_object
from sheepfs.core.runs import set_bits
from sheepfs.core.wire import Op
from sheepfs.metadata.roots import Roots
from sheepfs.replication.inventory import take_inventory
from sheepfs.replication.object_reader import ObjectReader

log = logging.getLogger(__name__)

PAUSE_S = 1.0
CALL_TIMEOUT_S = 30.0


@dataclass
class CheckFindings:
    """Problems by object id, each with the nodes or maps involved."""

    objects: int = 0
    replicas: int = 0
    own_bytes: int = 0
    """Bytes in object files, all replicas counted."""
    dangling: dict[int, list[str]] = field(default_factory=dict)
    """Named by these maps, and no node has it."""
    missing: dict[int, list[int]] = field(default_factory=dict)
    """These sync members lack it."""
    orphans: dict[int, list[int]] = field(default_factory=dict)
    """No map names it, and these nodes have it."""
    misplaced: dict[int, list[int]] = field(default_factory=dict)
    """These nodes have it but are not members of its group."""
    unanswered: dict[int, str] = field(default_factory=dict)
    """Nodes that could not be asked, and why."""

    @property
    def clean(self) -> bool:
        """Whether maps and objects were seen to agree."""
        return not (
            self.dangling or self.missing or self.orphans or self.misplaced or self.unanswered
        )

    def both(self, other: CheckFindings) -> CheckFindings:
        """Return the problems that both this scan and an earlier one found."""
        both: dict[str, Any] = {}
        for kind in ("dangling", "missing", "orphans", "misplaced", "unanswered"):
            there = getattr(other, kind)
            both[kind] = {key: found for key, found in getattr(self, kind).items() if key in there}
        return replace(self, **both)


class ClusterCheck:
    """Compares all maps of a cluster with all objects of its nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._reader = ObjectReader(cluster.router, 0)

    async def run(self) -> CheckFindings:
        """Scan, and scan again to confirm any problems.

        Raises:
            SheepError: etcd does not answer, or a map cannot be read from any node.
        """
        findings = await self._scan()
        for _ in range(3):
            if findings.clean:
                break
            await trio.sleep(PAUSE_S)
            findings = (await self._scan()).both(findings)
        return findings

    async def _scan(self) -> CheckFindings:
        findings = CheckFindings()
        router = self._cluster.router
        found = await take_inventory(router)
        findings.unanswered = found.unanswered
        families = await self._cluster.catalog.roots.all()
        named = await self._named(families)
        # Unnamed objects are normal in these layers: they are still being created.
        excused = {layer for roots in families.values() for layer in (*roots.building, *roots.held)}
        findings.objects = len(named)
        for oid in named.keys() | found.replicas.keys():
            replicas = found.replicas.get(oid, [])
            have = [replica.node for replica in replicas]
            group = router.map.group(oid)
            findings.replicas += len(replicas)
            findings.own_bytes += sum(replica.own for replica in replicas)
            if oid not in named:
                if layer_of(oid) not in excused:
                    findings.orphans[oid] = have
                continue
            if not have:
                findings.dangling[oid] = named[oid]
            elif lacking := [n for n in group.sync if n not in have and n not in found.unanswered]:
                findings.missing[oid] = lacking
            if stray := [node for node in have if node not in group.members]:
                findings.misplaced[oid] = stray
        return findings

    async def _named(self, families: dict[int, Roots]) -> dict[int, list[str]]:
        """Return object id -> the maps that name it; map objects included."""
        named: dict[int, list[str]] = defaultdict(list)
        for roots in families.values():
            for root in roots.maps:
                for number in set_bits(root.maps):
                    named[map_object(root.map, number)].append(root.what)
                try:
                    async for index, layer in stored_entries(self._reader, root.map, root.maps):
                        named[data_object(layer, index)].append(root.what)
                except (ObjectNotFoundError, CorruptError) as error:
                    # The map object itself will be reported as dangling.
                    log.info("map of %s: %s", root.what, error)
        return dict(named)

    async def repair(self, findings: CheckFindings) -> None:
        """Restore missing replicas and remove orphans; return when done.

        Only a holder knows which objects of the open layer are orphans. So holders are asked, and a
        VDI that has not been opened since its holder died is opened here.

        Raises:
            SheepError: etcd or a node does not answer.
        """
        for vdi in await abandoned(self._cluster):
            with suppress(VdiNotFoundError, HeldElsewhereError):
                await resync(self._cluster, vdi)
        await self._sweep({layer_of(oid) for oid in findings.orphans})
        router = self._cluster.router
        for oid, nodes in findings.missing.items():
            for node in nodes:
                if link := router.link(node):
                    where = router.map.address(oid)
                    await link.call(Op.REPAIR, b"", timeout_s=CALL_TIMEOUT_S, **where)
        catalog = self._cluster.catalog
        for family in await catalog.roots.all():
            await catalog.reclaim.add(family)
        async with catalog.reclaim.watch(PAUSE_S) as hints:
            async for _ in hints:
                if not await catalog.reclaim.all():
                    return

    async def _sweep(self, layers: set[int]) -> None:
        """Have holders sweep their open layers: only they know which objects are unused."""
        for _, record, _ in await self._cluster.catalog.vdis.all_alive():
            if layers.intersection((record.layer, record.map)):
                with suppress(VdiNotFoundError):
                    await self._cluster.sweep(record.id)
