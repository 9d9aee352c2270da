"""The health of a cluster: its status, the progress of recovery, and the consistency check."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from sheepfs.api.analysis.health import Health, PoolHealth, assess
from sheepfs.api.analysis.lost_mounts import find_lost_mounts
from sheepfs.api.analysis.recovery import NodeRecovery, Recovery, node_recoveries, whole_recovery
from sheepfs.api.client import with_cluster, with_session
from sheepfs.api.cold_settings import read_settings
from sheepfs.api.disk_classes import say_move
from sheepfs.api.drives import drives_for_health
from sheepfs.api.nodes import NodeStatus, node_statuses
from sheepfs.api.session import Session
from sheepfs.api.settings import RECOVERY
from sheepfs.api.text import moment
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.records import RecoveryRecord
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.metadata.store import parse_endpoints

if TYPE_CHECKING:
    from sheepfs.api.analysis.cluster_check import CheckFindings
    from sheepfs.api.damage import DamagedFile
    from sheepfs.cluster.cluster import Cluster

__all__ = [
    "ClusterStatus",
    "ConsistencyReport",
    "Health",
    "PoolHealth",
    "RecoveryStatus",
    "check_consistency",
    "get_health",
    "get_recovery",
    "get_status",
]


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """A cluster's health and nodes, from one poll.

    Attributes:
        epoch: of the cluster map.
        vdis: how many there are.
        provisioned_bytes: the sum of their sizes, without snapshots and the trash.
        provisioned_raw_bytes: the same, with all their copies.
    """

    uuid: str
    epoch: int
    health: Health
    vdis: int
    nodes: tuple[NodeStatus, ...]
    provisioned_bytes: int = 0
    provisioned_raw_bytes: int = 0

    @property
    def stored_bytes(self) -> int:
        """What replicas and shards take on the nodes that answer."""
        return sum(node.used or 0 for node in self.nodes)


@dataclass(frozen=True, slots=True)
class RecoveryStatus:
    """The limits and the progress of recovery.

    Attributes:
        whole: None if there is nothing to recover.
        unanswered: the nodes that should be up, and whose progress is unknown.
    """

    setting: RecoveryRecord
    whole: Recovery | None
    nodes: tuple[NodeRecovery, ...]
    unanswered: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class ConsistencyReport:
    """The result of a consistency check.

    Attributes:
        findings: what is wrong now, after any repair.
        restored: objects that came back from quarantine.
        left_alone: why some were not repaired.
        damaged: the disks and snapshots that known damage has hit.
    """

    findings: CheckFindings
    restored: tuple[int, ...]
    left_alone: tuple[str, ...]
    damaged: tuple[DamagedFile, ...] = ()


@with_session
async def get_health(session: Session) -> Health:
    """Ask all nodes and etcd's members; return the verdict and its reasons."""
    cluster_map = await session.cluster_map()
    statuses, members = await session.statuses(cluster_map), await session.store.members()
    cold = await read_settings(session, cluster_map)
    drives = await drives_for_health(session, cluster_map, statuses)
    lost = await find_lost_mounts(session, cluster_map, statuses)
    health = assess(cluster_map, statuses, members, cold, drives, lost)
    health = _with_lone_member(session, cluster_map, members, health)
    return await with_losses(session, cluster_map, health)


@with_session
async def get_status(session: Session) -> ClusterStatus:
    """Like `get_health`, with the nodes and the number of VDIs."""
    cluster_map = await session.cluster_map()
    statuses = await session.statuses(cluster_map)
    cold = await read_settings(session, cluster_map)
    drives = await drives_for_health(session, cluster_map, statuses)
    lost = await find_lost_mounts(session, cluster_map, statuses)
    named = await session.catalog.vdis.all()
    vdis = [record for _, record, _ in named]
    moves = [say_move(name, record) for name, record, _ in named if record.is_moving]
    members = await session.store.members()
    health = assess(cluster_map, statuses, members, cold, drives, lost)
    health = _with_lone_member(session, cluster_map, members, health)
    health = await with_losses(session, cluster_map, health)
    return ClusterStatus(
        session.config.cluster,
        cluster_map.epoch,
        replace(health, activity=(*health.activity, *moves)),
        len(vdis),
        tuple(node_statuses(cluster_map, statuses, drives)),
        provisioned_bytes=sum(vdi.size for vdi in vdis),
        provisioned_raw_bytes=sum(vdi.size * vdi.copies for vdi in vdis),
    )


def _with_lone_member(
    session: Session, cluster_map: ClusterMap, members: Sequence[EtcdMember], health: Health
) -> Health:
    """Warn if several hosts depend on one member of etcd, although more members were planned."""
    if len(members) != 1 or len({node.zone for node in cluster_map.nodes.values()}) < 2:
        return health
    if len({endpoint.host for endpoint in parse_endpoints(session.store.endpoints)}) < 3:
        return health
    reason = (
        f"etcd has only its member on {members[0].name}: run `sheepctl metadata rejoin` on each"
        " host that had one, or replace those hosts"
    )
    verdict = "degraded" if health.verdict == "ok" else health.verdict
    return replace(health, verdict=verdict, reasons=(*health.reasons, reason))


@with_session
async def with_losses(session: Session, cluster_map: ClusterMap, health: Health) -> Health:
    """Add what to do about accepted losses. They make no data less safe, so the verdict stays."""
    advice = []
    up = {node.id for node in cluster_map.nodes.values() if node.state is not NodeState.DOWN}
    for loss in await session.catalog.losses.all():
        line = f"a loss was accepted on {moment(loss.accepted)}: see sheepctl cluster damage"
        if loss.protects_any(cluster_map):
            line += ". Until you dismiss it there, the older data of those disks is not freed"
        advice.append(line)
        if back := ", ".join(map(str, sorted(loss.nodes & up))):
            advice.append(
                f"node {back} is back after that loss: sheepctl cluster check offers the data that"
                " can still be restored. If the node lacks room, sheepctl cluster damage --dismiss"
                " deletes that data"
            )
    return replace(health, advice=(*health.advice, *advice))


@with_session
async def get_recovery(session: Session) -> RecoveryStatus:
    """Ask all nodes what they have left to copy."""
    setting = await RECOVERY.get(session)
    cluster_map = await session.cluster_map()
    statuses = await session.statuses(cluster_map)
    nodes = node_recoveries(statuses, with_shards=True)
    silent = (n for n, status in sorted(statuses.items()) if isinstance(status, str))
    unanswered = tuple(n for n in silent if cluster_map.nodes[n].state is not NodeState.DOWN)
    return RecoveryStatus(setting, whole_recovery(nodes), tuple(nodes), unanswered)


@with_cluster
async def check_consistency(
    cluster: Cluster, *, repair: bool = False, keep: str | None = None, disks: Collection[str] = ()
) -> ConsistencyReport:
    """Compare the maps of all VDIs and snapshots with the objects that the nodes have.

    Args:
        repair: restore objects from quarantine, and remove those that no map names.
        keep: "current" or "quarantined": the side that a repair keeps of an object written on both.
            "overruled" is like "quarantined", and restores the overruled copies too.
            "newest" restores what an accepted loss gave up, except objects written since.
        disks: `keep` applies only to these disks and their snapshots. "newest" needs them.
    """
    # Imported late: the health query needs none of the data path.
    from sheepfs.api.analysis.cluster_check import ClusterCheck
    from sheepfs.api.damage import list_damage
    from sheepfs.api.losses import note_restored

    check = ClusterCheck(cluster)
    restored = await check.restore(keep, disks) if repair else []
    if restored:
        await note_restored(cluster.catalog, restored)
    findings = await check.run()
    if repair and not findings.clean:
        await check.repair(findings)
        findings = await check.run()
    damaged = () if findings.unanswered else (await list_damage(cluster, with_accepted=False)).files
    return ConsistencyReport(findings, tuple(restored), tuple(check.left_alone.values()), damaged)
