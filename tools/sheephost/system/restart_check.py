"""Whether the cluster is well enough for a restart of this host's programs.

The verdict need not be `ok`. A worn drive or a late scrub makes a restart no riskier, and must not
keep a site from its security updates.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sheepfs.admin.base.codes import ABSENCES, DOWN
from sheepfs.admin.base.finding import Finding
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.health import health_with
from sheepfs.admin.nodes.etcd_health import stop_obstacles
from sheepfs.admin.nodes.hosts import hosts_with
from sheepfs.admin.nodes.nodes import say_without, silent_nodes, without_now
from sheephost.machine.machine import Machine
from sheephost.system.known_cluster import this_host

BLOCKING = ABSENCES | {
    *("other-timeline", "adoption-due", "etcd-restored"),
    *("etcd-member-down", "etcd-differs", "etcd-full", "etcd-alarm"),
    *("node-unreachable", "node-fails-probe", "node-behind", "node-recovering"),
    *("groups-degraded", "groups-resyncing", "recovery-running"),
    *("stripes-degraded", "shards-missing", "shards-uncounted"),
}
"""The findings that hold up a restart, besides all of the severity `down`."""
_LASTING = {
    "too-few-nodes": "groups-degraded",
    "class-too-small": "groups-degraded",
    "cold-pool-too-small": "stripes-degraded",
}
"""A lack of hardware -> the finding that follows from it, and that no waiting would end."""


class RestartCheck(NamedTuple):
    """What a restart would meet now.

    Attributes:
        troubles: why the cluster does not count as recovered.
        objections: further reasons to begin no restart on this host.
        stall: which data waits while this host's nodes restart, however well the cluster is.
    """

    troubles: Sequence[str] = ()
    objections: Sequence[str] = ()
    stall: str = ""


async def check_restart(machine: Machine, session: Session) -> RestartCheck:
    """Ask all nodes and etcd's members. Raises NO_ANSWER."""
    # Read first: an announcement ends when its host has stopped, which the nodes then show.
    stopping, _ = await session.store.list(session.keys.stopping)
    found = await session.cluster_map()
    reports, members = await session.reports(found), await session.store.members()
    health = await health_with(session, found, reports, members)
    troubles = [each.text for each in blocking(health.findings)]
    troubles += [f"node {node} has not rejoined" for node in sorted(silent_nodes(found, reports))]

    hosts = await hosts_with(session, found, reports, names={})
    me = this_host(machine, hosts)
    after = without_now(found, reports, me.nodes)
    objections = [f"the host at {kv.value.decode()} is shutting down" for kv in stopping]
    objections += [f"{h.name} is in maintenance" for h in hosts if h.maintenance_s and h != me]
    objections += [*after.obstacles, *stop_obstacles(members, reports, me)]
    if after.may_change:
        objections.append("other nodes do not have all of this host's data yet")
    return RestartCheck(troubles, objections, say_without(after) if after.stopped else "")


def blocking(findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings that hold up a restart, muted or not."""
    codes = BLOCKING - {_LASTING[each.code] for each in findings if each.code in _LASTING}
    return [each for each in findings if each.severity == DOWN or each.code in codes]
