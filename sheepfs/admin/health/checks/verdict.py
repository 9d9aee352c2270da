"""Runs all checks, and sums their findings up.

Always holds: the verdict is `down` or `degraded` if any finding is, whether that is muted or not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from sheepfs.admin.base.codes import ADVICE, CODES, WARNING
from sheepfs.admin.base.finding import Finding, verdict_of
from sheepfs.admin.health.checks import (
    backups,
    certificates,
    cold,
    copies,
    damage,
    encryption,
    etcd,
    etcd_hosts,
    groups,
    hardware,
    metadata,
    nodes,
    placement,
    quotas,
    resources,
    sentences,
    work,
)
from sheepfs.admin.health.checks.facts import ColdSettings, Facts
from sheepfs.admin.nodes.drive_states import Drive
from sheepfs.admin.nodes.figures import ClassSpace, PoolHealth, class_spaces
from sheepfs.admin.nodes.lost_mounts import LostMount
from sheepfs.admin.nodes.moves import describe_move
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.node_status import (
    STALLS,
    Statuses,
    reports_of,
)
from sheepfs.core.room import hot_rooms, together
from sheepfs.metadata.etcd_identity import EtcdMember

CHECKS: tuple[Callable[[Facts], Iterable[Finding]], ...] = (
    backups.check_backups,
    certificates.check_authority,
    certificates.check_certificates,
    certificates.check_clocks,
    cold.check_cold,
    copies.check_copies,
    copies.check_moves,
    damage.check_damage,
    damage.check_losses,
    damage.check_scrubs,
    encryption.check_boot,
    encryption.check_encryption,
    encryption.check_restoring_keys,
    etcd.check_etcd,
    etcd_hosts.check_etcd_hosts,
    groups.check_outage,
    groups.check_pools,
    groups.check_recovery,
    hardware.check_pauses,
    hardware.check_wear,
    metadata.check_doubts,
    metadata.check_failed_exports,
    metadata.check_hold,
    metadata.check_newest_export,
    metadata.check_restore,
    metadata.check_timelines,
    nodes.check_mounts,
    nodes.check_nodes,
    nodes.check_troubles,
    placement.check_classes,
    placement.check_spread,
    placement.check_zones,
    quotas.check_folders,
    quotas.check_schedules,
    resources.check_limits,
    resources.check_space,
    work.check_work,
)
_RANKS = {code: rank for rank, code in enumerate(CODES)}


@dataclass(frozen=True, slots=True)
class Health:
    """The verdict: `ok`, `degraded` (working, but less safe) or `down` (some I/O stops)."""

    verdict: str
    reasons: tuple[str, ...]
    pools: tuple[PoolHealth, ...]
    corrupt_blocks: int
    repaired_blocks: int
    restored_objects: int
    suspects: int
    stalled: tuple[str, ...]
    total_bytes: int
    free_bytes: int
    advice: tuple[str, ...] = ()
    """With `reasons`, the findings as plain sentences."""
    hot_class: str = "any"
    """The device class of the disks that have chosen none."""
    hot_free_bytes: int = 0
    """The part of `free_bytes` that replicated data can use."""
    activity: tuple[str, ...] = ()
    """Work in the background that makes no data less safe."""
    classes: tuple[ClassSpace, ...] = ()
    findings: tuple[Finding, ...] = ()
    """In this order: causes, what follows from them, warnings, advice, and all that are muted."""


def judge(facts: Facts) -> Health:
    """Return the health of a cluster."""
    found = [each for check in CHECKS for each in check(facts)]
    found.sort(
        key=lambda each: (
            each.severity == ADVICE,
            each.severity == WARNING,
            each.follows,
            _RANKS[each.code],
        )
    )
    reports, space = facts.answers.values(), together(facts.rooms.values())
    return Health(
        verdict=verdict_of(found),
        findings=tuple(found),
        reasons=tuple(sentences.reasons(found)),
        advice=tuple(sentences.advice(found)),
        pools=facts.pools,
        corrupt_blocks=sum(report.corrupt_blocks for report in reports),
        repaired_blocks=sum(report.repaired_blocks for report in reports),
        restored_objects=sum(report.restored_objects for report in reports),
        suspects=sum(report.suspects for report in reports),
        stalled=_stalled(facts),
        total_bytes=space.total,
        free_bytes=space.free,
        hot_class=facts.map.hot_class or "any",
        hot_free_bytes=together(hot_rooms(facts.map, facts.rooms).values()).free,
        activity=(*_rebalancing(facts), *_moves(facts)),
        classes=class_spaces(facts.map, facts.rooms),
    )


def assess(
    cluster_map: ClusterMap,
    statuses: Statuses,
    members: Sequence[EtcdMember] = (),
    cold_settings: ColdSettings | None = None,
    drives: Mapping[int, Drive] | None = None,
    lost_mounts: Sequence[LostMount] = (),
) -> Health:
    """Like `judge`, from only these facts."""
    reports, settings = reports_of(statuses), cold_settings or ColdSettings()
    return judge(Facts(cluster_map, reports, members, settings, drives or {}, lost_mounts))


def _stalled(facts: Facts) -> tuple[str, ...]:
    return (
        *sorted({each.text for each in facts.troubles if each.code in STALLS}),
        *(f"the open disks of {mount.path} on {mount.host}" for mount in facts.lost_mounts),
    )


def _moves(facts: Facts) -> list[str]:
    return [f"{name} is {describe_move(record)}" for name, record in facts.moves.items()]


def _rebalancing(facts: Facts) -> tuple[str, ...]:
    moving = sum(pool.joining for pool in facts.pools)
    if not (moving and facts.is_whole):
        return ()
    return (f"rebalancing: {moving} groups are moving, and keep all their copies meanwhile",)
