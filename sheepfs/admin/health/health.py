"""The health of a cluster: its status, the progress of recovery, and the consistency check."""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from sheepfs.admin.backup.state.ages import Age
from sheepfs.admin.backup.state.status import BackupState, over_quota, read_state
from sheepfs.admin.base.client import with_cluster, with_session
from sheepfs.admin.base.codes import DEGRADED, DOWN
from sheepfs.admin.base.finding import Finding
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.settings import ENCRYPTION, RECOVERY
from sheepfs.admin.disks import quotas
from sheepfs.admin.health.checks import muting
from sheepfs.admin.health.checks.facts import ColdSettings, Facts
from sheepfs.admin.health.checks.verdict import Health, judge
from sheepfs.admin.health.cold_settings import read_settings
from sheepfs.admin.nodes.drives import Drive, drives_for_health
from sheepfs.admin.nodes.figures import PoolHealth
from sheepfs.admin.nodes.lost_mounts import find_lost_mounts
from sheepfs.admin.nodes.nodes import NodeStatus, node_statuses
from sheepfs.admin.nodes.recovery import NodeRecovery, Recovery, node_recoveries, whole_recovery
from sheepfs.admin.repair.doubts import marked_disks
from sheepfs.admin.repair.missing_copies import survey_copies
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import ProtocolError, UnreachableError
from sheepfs.core.export_record import FAILURES, FailuresRecord
from sheepfs.core.node_status import Reports, Statuses, answering, reports_of
from sheepfs.core.quoting import cause
from sheepfs.core.records import RecoveryRecord, VdiRecord
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.metadata.stall_records import read_stalls
from sheepfs.metadata.store import parse_endpoints
from sheepfs.metadata.work_records import read_work
from sheepfs.recovery import admission, hold, sources
from sheepfs.runtime.feedback import note

if TYPE_CHECKING:
    from sheepfs.admin.repair.cluster_check import CheckFindings
    from sheepfs.admin.repair.damage import DamagedFile
    from sheepfs.cluster.cluster import Cluster

log = logging.getLogger(__name__)

__all__ = [
    "ClusterStatus",
    "ConsistencyReport",
    "Finding",
    "Health",
    "PoolHealth",
    "RecoveryStatus",
    "check_consistency",
    "get_health",
    "get_recovery",
    "get_status",
    "health_with",
]


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """A cluster's health and nodes, from one poll.

    Attributes:
        epoch: of the cluster map.
        vdis: how many there are.
        provisioned_bytes: the sum of their sizes, without snapshots and the trash.
        provisioned_raw_bytes: the same, with all their copies.
        backup_ages: of the disks that schedules back up, the oldest first.
    """

    uuid: str
    epoch: int
    health: Health
    vdis: int
    nodes: tuple[NodeStatus, ...]
    provisioned_bytes: int = 0
    provisioned_raw_bytes: int = 0
    backup_ages: tuple[Age, ...] = ()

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
    """Ask all nodes and etcd's members; return the verdict and its findings."""
    cluster_map = await session.cluster_map()
    return await health_with(session, cluster_map, await session.reports(cluster_map))


@with_session
async def health_with(
    session: Session,
    cluster_map: ClusterMap,
    statuses: Statuses,
    members: Sequence[EtcdMember] | None = None,
    drives: Mapping[int, Drive] | None = None,
    cold: ColdSettings | None = None,
    backups: BackupState | None = None,
    disks: Sequence[tuple[str, VdiRecord, int]] | None = None,
) -> Health:
    """Like `get_health`, from what was already fetched. This alone gathers the other facts."""
    reports = reports_of(statuses)
    if members is None:
        members = await session.store.members()
    if disks is None:
        disks = await session.catalog.vdis.all()
    marked = await marked_disks(session.catalog) if cluster_map.restore else {}
    backups = backups or await _backup_state(session)
    moves = {name: record for name, record, _ in disks if record.has_move}
    facts = Facts(
        cluster_map,
        reports,
        members,
        cold or await read_settings(session, cluster_map),
        drives or await drives_for_health(session, cluster_map, reports),
        lost_mounts=await find_lost_mounts(session, cluster_map, reports),
        copies=await survey_copies(session, cluster_map, answering(reports), disks),
        moves=moves,
        lost_movers=await session.catalog.holders.lost_workers(moves),
        losses=await session.catalog.losses.all(),
        export_failures=await _export_failures(session),
        backups=backups,
        exceeded_quotas=await quotas.exceeded(session.catalog),
        schedules_over_quota=over_quota(backups.schedules),
        doubts={name: record.doubt for name, record in marked.items()},
        planned_members=_planned_members(session) if len(members) == 1 else len(members),
        own_host=socket.gethostname(),
        stalls=await read_stalls(session.catalog.records),
        leased_nodes=await _leased_nodes(session, reports),
        unfinished_work=[
            work.record for work in await read_work(session.catalog.records) if not work.is_running
        ],
    )
    health = judge(await _with_encryption(session, await _with_recovery(session, facts)))
    muted = []
    if health.findings:
        with suppress(ProtocolError):  # An unreadable record must not hide the findings.
            record = await session.setting(muting.SETTING, muting.MutesRecord())
            muted = record.reviewed(health.findings).mutes()
    return replace(health, findings=muting.apply_mutes(health.findings, muted))


async def _with_recovery(session: Session, facts: Facts) -> Facts:
    """Add what a recovery has left open. A whole cluster that never had one reads nothing."""
    store, keys = session.store, session.keys
    if not (facts.map.chain or facts.map.restore or len(facts.answers) < len(facts.map.nodes)):
        return facts
    return replace(
        facts,
        diverged=await admission.diverged(store, keys),
        newer_copies=await sources.newer_copies(store, keys, facts.map),
        awaits_adoption=bool(facts.map.restore) and await hold.awaits_adoption(store, keys),
    )


async def _with_encryption(session: Session, facts: Facts) -> Facts:
    with suppress(ProtocolError):  # An unreadable record must not hide the other findings.
        setting = await ENCRYPTION.get(session)
        needed_keys = {*setting.drive_copies.values(), *setting.target_copies.values()}
        # An older sheepctl replaces the key without noting that in the setting.
        if (setting.is_used or needed_keys) and session.catalog.secrets.may_hold_key:
            setting = replace(setting, key=await session.catalog.secrets.key_id() or setting.key)
        if setting.is_used or needed_keys - {setting.key}:
            places = {place.id: place for place in await session.catalog.places.all()}
            return replace(facts, encryption=setting, places=places)
    return facts


async def _leased_nodes(session: Session, reports: Reports) -> set[int]:
    if all(report.answers for report in reports.values()):
        return set()
    alive = {kv.key for kv in (await session.store.list(session.keys.alive))[0]}
    return {node for node in reports if session.keys.alive_node(node) in alive}


async def _backup_state(session: Session) -> BackupState:
    try:
        return await read_state(session, time.time())
    except UnreachableError:
        raise
    except Exception as error:  # A bad record of a schedule must not hide a dead node.
        log.debug("the state of the backups cannot be read", exc_info=True)
        return BackupState(error=cause(error) or repr(error))


async def _export_failures(session: Session) -> Mapping[str, str]:
    try:
        return (await session.setting(FAILURES, FailuresRecord())).current(time.time())
    except ProtocolError:
        return {}


def _planned_members(session: Session) -> int:
    return len({endpoint.host for endpoint in parse_endpoints(session.store.endpoints)})


@with_session
async def get_status(session: Session) -> ClusterStatus:
    """Like `get_health`, with the nodes and the number of VDIs.

    If only uncounted copies keep the verdict from `ok`, it takes the time to count them all:
    a command that asks once would otherwise never see `ok` on a large site.
    """
    status = await _read_status(session)
    troubles = {each.code for each in status.health.findings if each.severity in (DOWN, DEGRADED)}
    if troubles != {"copies-uncounted"}:
        return status
    note("counting the copies of disks and snapshots, which can take a while")
    cluster_map, disks = await session.cluster_map(), await session.catalog.vdis.all()
    nodes = answering(await session.reports(cluster_map))
    await survey_copies(session, cluster_map, nodes, disks, reads_all=True)
    return await _read_status(session)  # The other facts are old by now.


async def _read_status(session: Session) -> ClusterStatus:
    cluster_map = await session.cluster_map()
    reports = await session.reports(cluster_map)
    drives = await drives_for_health(session, cluster_map, reports)
    backups = await _backup_state(session)
    disks = await session.catalog.vdis.all()
    health = await health_with(
        session, cluster_map, reports, drives=drives, backups=backups, disks=disks
    )
    vdis = [record for _, record, _ in disks]
    return ClusterStatus(
        session.config.cluster,
        cluster_map.epoch,
        health,
        len(vdis),
        tuple(node_statuses(cluster_map, reports, drives)),
        provisioned_bytes=sum(vdi.size for vdi in vdis),
        provisioned_raw_bytes=sum(vdi.size * vdi.copies for vdi in vdis),
        backup_ages=tuple(backups.ages),
    )


@with_session
async def get_recovery(session: Session) -> RecoveryStatus:
    """Ask all nodes what they have left to copy."""
    setting = await RECOVERY.get(session)
    cluster_map = await session.cluster_map()
    reports = await session.reports(cluster_map)
    nodes = node_recoveries(reports, with_shards=True)
    silent = (n for n, report in sorted(reports.items()) if not report.answers)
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
    from sheepfs.admin.repair.cluster_check import ClusterCheck
    from sheepfs.admin.repair.damage import list_damage
    from sheepfs.admin.repair.losses import note_restored

    check = ClusterCheck(cluster)
    restored = await check.restore(keep, disks) if repair else []
    if restored:
        await note_restored(cluster.catalog, restored)
    findings = await check.run()
    if repair and not findings.clean:
        await check.repair(findings)
        findings = await check.run()
    if not findings.unanswered:
        await check.report_lost(findings)
    damaged = () if findings.unanswered else (await list_damage(cluster, with_accepted=False)).files
    return ConsistencyReport(findings, tuple(restored), tuple(check.left_alone.values()), damaged)
