"""All that the checks may look at. `sheepfs.admin.health.health` gathers it."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from sheepfs.admin.backup.state.status import BackupState
from sheepfs.admin.disks.quota_usage import Quota
from sheepfs.admin.nodes.drive_states import Drive
from sheepfs.admin.nodes.figures import PoolHealth, pool_health
from sheepfs.admin.nodes.lost_mounts import LostMount
from sheepfs.admin.repair.missing_copies import CopiesSurvey
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.node_status import Reports, Trouble, answering, portions_of
from sheepfs.core.records import NodeRecord, VdiRecord
from sheepfs.core.room import Room
from sheepfs.core.security_records import EncryptionRecord
from sheepfs.core.timeline import UNKNOWN
from sheepfs.identity.roles import REVOKED
from sheepfs.metadata.etcd_identity import EtcdMember

if TYPE_CHECKING:
    from sheepfs.metadata.loss_records import Loss
    from sheepfs.metadata.stall_records import StallsRecord
    from sheepfs.metadata.work_records import WorkRecord
    from sheepfs.recovery.admission import DivergedRecord
    from sheepfs.recovery.sources import NewerCopyRecord


class PolicyUse(NamedTuple):
    """A VDI whose own policy names a pool."""

    vdi: str
    copies: int
    pool: int


@dataclass(frozen=True, slots=True)
class ColdSettings:
    """What etcd says about cold data. `names`: of the pools, by id; `default_pool`: 0 if none."""

    names: Mapping[int, str] = field(default_factory=dict)
    policies: Sequence[PolicyUse] = ()
    default_pool: int = 0


@dataclass(frozen=True)
class Facts:
    """A cluster at one moment.

    Attributes:
        members: of etcd.
        drives: by node. Their places are known only while some drive is not `ok`.
        export_failures: host -> why its last export of the metadata has failed.
        schedules_over_quota: schedule -> a disk for which a quota has refused its last run.
        doubts: disk -> why it may show former contents after a restore.
        planned_members: how many hosts this program's endpoints of etcd name.
        own_host: where this program runs.
        now: in seconds since 1970.
        stalls: what mounts report in etcd.
        leased_nodes: those whose daemon has a lease in etcd. Empty while all nodes answer.
        moves: the disks that have an unfinished move, by name.
        lost_movers: disk -> the program that held it only to move it, and has lost its lock.
        places: by node. Empty unless the cluster uses encryption, or copies need an earlier key.
        unfinished_work: the procedures that have begun, and whose command no longer runs.
    """

    map: ClusterMap
    reports: Reports = field(default_factory=dict)
    members: Sequence[EtcdMember] = ()
    cold: ColdSettings = field(default_factory=ColdSettings)
    drives: Mapping[int, Drive] = field(default_factory=dict)
    lost_mounts: Sequence[LostMount] = ()
    losses: Sequence[Loss] = ()
    export_failures: Mapping[str, str] = field(default_factory=dict)
    schedules_over_quota: Mapping[str, str] = field(default_factory=dict)
    doubts: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    planned_members: int = 0
    own_host: str = ""
    # Looked up late, because the simulation replaces the clock.
    now: float = field(default_factory=lambda: time.time())
    diverged: Sequence[DivergedRecord] = ()
    newer_copies: Sequence[NewerCopyRecord] = ()
    awaits_adoption: bool = False
    backups: BackupState = field(default_factory=BackupState)
    exceeded_quotas: Sequence[Quota] = ()
    copies: CopiesSurvey = field(default_factory=CopiesSurvey)
    moves: Mapping[str, VdiRecord] = field(default_factory=dict)
    stalls: Sequence[StallsRecord] = ()
    leased_nodes: Collection[int] = ()
    lost_movers: Mapping[str, str] = field(default_factory=dict)
    encryption: EncryptionRecord = field(default_factory=EncryptionRecord)
    places: Mapping[int, NodeRecord] = field(default_factory=dict)
    unfinished_work: Sequence[WorkRecord] = ()

    @cached_property
    def elsewhere(self) -> Mapping[int, str]:
        """The nodes that run on another timeline, or wait with its writes -> that timeline."""
        timelines = {drive.node: drive.timeline for drive in self.diverged}
        for node, report in self.reports.items():
            if report.timeline is not None and report.timeline != self.map.timeline:
                if report.refuses_etcd or not self.map.includes(report.timeline, report.epoch or 0):
                    timelines[node] = report.timeline
            elif self.answers and REVOKED in (report.problem or ""):
                timelines[node] = UNKNOWN  # Only another etcd can have told it so.
        return timelines

    @cached_property
    def answers(self) -> Reports:
        """The reports of the nodes that have answered, ordered by node."""
        return dict(sorted(answering(self.reports).items()))

    @cached_property
    def troubles(self) -> set[Trouble]:
        """What daemons and mounts report. A stall counts once, however many pass it on."""
        told = {trouble for report in self.answers.values() for trouble in report.troubles}
        known = {each.subject for each in told if each.code == "disk-stalled"}
        return told | {
            Trouble("disk-stalled", disk, f"{disk}: {why}")
            for report in self.stalls
            for disk, why in report.disks.items()
            if disk not in known
        }

    @cached_property
    def up(self) -> set[int]:
        """The nodes that the map does not show as down."""
        return {n for n, node in self.map.nodes.items() if node.state is not NodeState.DOWN}

    @cached_property
    def live_hosts(self) -> set[str]:
        """The hosts that are certainly running."""
        members = (member.name for member in self.members if member.answers)
        return {self.own_host, *members, *(report.host for report in self.answers.values())}

    @cached_property
    def zones(self) -> set[str]:
        """The zones of all nodes."""
        return {node.zone for node in self.map.nodes.values()}

    @cached_property
    def rooms(self) -> Mapping[int, Room]:
        """The nodes' space, in portions that can be added up."""
        return {node: room for node, room in portions_of(self.answers).items() if room.total}

    @cached_property
    def pools(self) -> tuple[PoolHealth, ...]:
        """The replicated pools that are in use."""
        return tuple(pool_health(self.map, n, self.rooms) for n in sorted(self.map.used_pools))

    @cached_property
    def is_whole(self) -> bool:
        """Whether every group has all its copies, so that a node which resyncs only rebalances."""
        return all(pool.whole == pool.groups for pool in self.pools)
