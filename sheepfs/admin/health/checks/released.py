"""Released functions that give one check's findings as sentences. Only aliases lead here."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from sheepfs.admin.base.codes import DOWN
from sheepfs.admin.base.finding import lines
from sheepfs.admin.health.checks import (
    certificates,
    cold,
    damage,
    etcd,
    metadata,
    placement,
    resources,
)
from sheepfs.admin.health.checks.facts import ColdSettings, Facts
from sheepfs.admin.health.checks.sentences import advice, reasons
from sheepfs.admin.nodes import etcd_health
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.node_status import NodeReport, Status, Statuses, reports_of
from sheepfs.metadata.etcd_identity import EtcdMember

_NO_MAP = ClusterMap(0, "")


class ColdHealth(NamedTuple):
    """Lines for the verdicts `down` and `degraded`, and advice."""

    down: list[str]
    reasons: list[str]
    advice: list[str]


def cold_health(cluster_map: ClusterMap, answers: Statuses, settings: ColdSettings) -> ColdHealth:
    """Return what is wrong with cold data."""
    found = list(cold.check_cold(Facts(cluster_map, reports_of(answers), cold=settings)))
    down = reasons(each for each in found if each.severity == DOWN)
    return ColdHealth(down, reasons(found)[len(down) :], advice(found))


def class_reasons(cluster_map: ClusterMap) -> list[str]:
    """Name the classes that are too small, and nodes that would ignore classes."""
    return reasons(placement.check_classes(Facts(cluster_map)))


def class_advice(cluster_map: ClusterMap) -> list[str]:
    """Say where nodes of another class stand in."""
    return advice(placement.check_classes(Facts(cluster_map)))


def zone_reasons(cluster_map: ClusterMap) -> list[str]:
    """Name the zones without which groups take no writes."""
    return reasons(placement.check_zones(Facts(cluster_map)))


def zone_advice(cluster_map: ClusterMap) -> str:
    """Return a warning if all nodes are in one zone."""
    return "".join(advice(placement.check_zones(Facts(cluster_map))))


def placement_advice(cluster_map: ClusterMap) -> list[str]:
    """Return what would spread data more safely or more evenly."""
    return advice(placement.check_spread(Facts(cluster_map)))


def clock_reasons(statuses: Statuses) -> list[str]:
    """Name the nodes whose clocks differ from the median."""
    return reasons(certificates.check_clocks(_told(statuses)))


def clock_advice(statuses: Statuses) -> list[str]:
    """Say so if the host that asks has clock skew itself."""
    return advice(certificates.check_clocks(_told(statuses)))


def export_reasons(answers: Iterable[Status]) -> list[str]:
    """Warn if the newest export is stale."""
    return reasons(metadata.check_newest_export(_told(dict(enumerate(answers)))))


def scrub_reasons(statuses: Statuses) -> list[str]:
    """Name the passes that are late."""
    return reasons(damage.check_scrubs(_told(statuses)))


def restore_stops(cluster_map: ClusterMap, answering: Collection[int]) -> list[str]:
    """Return why nothing is served yet after a restore."""
    facts = Facts(cluster_map, dict.fromkeys(answering, NodeReport()))
    return reasons(metadata.check_restore(facts))


def hold_lines(cluster_map: ClusterMap) -> tuple[list[str], list[str]]:
    """Return the reasons and the advice about held collection."""
    found = list(metadata.check_hold(Facts(cluster_map)))
    return reasons(found), advice(found)


def etcd_refusals(statuses: Statuses) -> list[str]:
    """Return a line if any node has found etcd restored from older data."""
    return lines(etcd_health.refusals(reports_of(statuses)))


def etcd_alarms(members: Sequence[EtcdMember]) -> list[str]:
    """Describe the alarms of etcd, and members that differ."""
    return lines(etcd_health.alarms(members))


def etcd_shortages(members: Sequence[EtcdMember]) -> list[str]:
    """Name the members that are close to a limit."""
    return lines(etcd.shortages(members))


def node_shortages(node: int, status: Status) -> list[str]:
    """Name what a node is short of."""
    return lines(resources.check_limits(_told({node: status})))


def _told(statuses: Statuses) -> Facts:
    return Facts(_NO_MAP, reports_of(statuses))
