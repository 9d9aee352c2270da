"""Checks of each node and its drive, and the troubles that daemons report themselves."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

from sheepfs.admin.base.codes import CODES
from sheepfs.admin.base.finding import Finding, finding, some
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.nodes.drive_states import (
    FAILED,
    MAINTENANCE,
    MANY_UNREADABLE,
    Drive,
    removal_command,
    replacement_command,
)
from sheepfs.admin.nodes.figures import held_until, sickness
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.node_status import (
    NOT_ASKED,
    NodeReport,
)
from sheepfs.core.pools import copies_in
from sheepfs.runtime.units import format_duration

LEASE_ENDS_S = 10.0
"""A daemon that has been dead for this long has certainly lost its lease in etcd."""


def check_nodes(facts: Facts) -> Iterator[Finding]:
    """Say why a node is out of service, or else what is wrong with it."""
    if not facts.map.nodes:
        text = "no storage daemon has joined yet"
        yield finding("no-nodes", "", text, "start sheepfs-storaged DATA_DIR")
    elif not facts.answers:
        remedy = "are they running, can they be reached?"
        if any(_runs_unreached(facts, n) for n in facts.map.nodes):
            remedy = f"etcd still hears some of them: check the storage network of {_here(facts)}"
        yield finding("no-node-answers", "", "no storage daemon answers", remedy)
    expected = {
        node: f"; it is expected back within {format_duration(left_s)}"
        for report in facts.answers.values()
        for node, left_s in report.given_up_in_s.items()
        if left_s
    }
    copies = _copies_by_node(facts.map) if facts.map.sick else {}
    for n, node in facts.map.nodes.items():
        report, drive = facts.reports.get(n, NOT_ASKED), facts.drives.get(n)
        if n in facts.elsewhere:
            continue  # `check_timelines` names it, and starting it again would not help.
        if drive and drive.state == FAILED:
            text = f"{_who(node)} is down because its drive has failed: {drive.label}"
            yield finding("drive-failed", n, text, _if_replaced(n, report, drive) or drive.remedy)
        elif drive and drive.state == MAINTENANCE:
            text = f"{_who(node)} is down for the maintenance of {drive.host}"
            yield finding("node-maintenance", n, text + expected.get(n, ""))
        elif why := sickness(facts.map, node, report):
            yield _sick(node, drive, why, copies.get(n, set()))
        elif node.state is NodeState.DOWN:
            yield _down(facts, node, report, expected.get(n, ""))
        elif not report.answers:
            # The same code: a dead node first does not answer, and is then marked down.
            text = f"{_who(node)} does not answer: {report.problem}"
            yield finding("node-down", n, text, _how_to_revive(facts, n, report))
        else:
            yield from _in_service(facts, node, report)


def _who(node: Node) -> str:
    return f"node {node.id} at {node.address}"


def _uses(drive: Drive | None) -> str:
    return f". Node {drive.node} uses {drive.label}" if drive else ""


def _copies_by_node(cluster_map: ClusterMap) -> Mapping[int, set[int]]:
    """Return how many copies the pools have in which each node is a member."""
    found = defaultdict(set)
    for pool, groups in cluster_map.used_pools.items():
        for node in {node for group in groups for node in group.members}:
            found[node].add(copies_in(pool))
    return found


def _sick(node: Node, drive: Drive | None, why: str, copies: set[int]) -> Finding:
    if node.state is NodeState.DOWN:
        consequence = "is taken out"
    elif copies == {1}:
        consequence = "is taken out, except for disks of one copy"
    else:
        consequence = "is sick, and stays in only because writes would stop without it"
    remedy = (
        f"check the drive and the network of node {node.id}; it returns by itself once it"
        f" passes its probes. To replace it: {replacement_command(node.id, drive)}{_uses(drive)}"
    )
    return finding("node-sick", node.id, f"{_who(node)} {consequence}: {why}", remedy)


def _down(facts: Facts, node: Node, report: NodeReport, expected: str) -> Finding:
    code, text, remedy = "node-down", f"{_who(node)} is down", ""
    drive = facts.drives.get(node.id)
    if report.disk_hangs_s:
        code = "drive-hangs"
        text += f": its drive hangs, for {report.disk_hangs_s:.0f} s now"
        remedy = f"look at the drive of node {node.id}: it does not answer{_uses(drive)}"
    elif report.answers:
        remedy = _if_replaced(node.id, report, drive) or _if_cut_off(facts, node.id)
    elif not held_until(node):
        remedy = _how_to_revive(facts, node.id, report)
    if report.timed_out:
        text += ", and silent: it hangs, or it cannot be reached"
    if held_until(node):
        text += f", and held out for a while, because it failed and came back {node.returns} times"
    else:
        text += expected
    return finding(code, node.id, text, remedy)


def _if_replaced(node: int, report: NodeReport, drive: Drive | None) -> str:
    if (report.node or node) <= node:
        return ""
    return f"a new node has the address of node {node}: {removal_command(node, drive)}"


def _if_cut_off(facts: Facts, node: int) -> str:
    """For a node that answers but is down: say so if this host reaches no node that is up."""
    if facts.up and all(_runs_unreached(facts, n) for n in facts.up):
        return f"{_here(facts)} is cut off together with node {node}: check its storage network"
    return ""


def _here(facts: Facts) -> str:
    return facts.own_host or "this host"


def _runs_unreached(facts: Facts, n: int) -> bool:
    """Return whether etcd shows that a node runs, although it does not answer."""
    node, report = facts.map.nodes[n], facts.reports.get(n, NOT_ASKED)
    if report.answers or n not in facts.leased_nodes:
        return False
    if not report.was_refused:
        return True
    # Either a firewall refuses, or the daemon has only just died and its lease has yet to end.
    if node.state is NodeState.DOWN:
        return facts.now > node.down_since + LEASE_ENDS_S
    return bool(facts.answers)  # Running nodes vote a dead daemon out at once.


def _how_to_revive(facts: Facts, node: int, report: NodeReport) -> str:
    drive = facts.drives.get(node)
    host = drive.host if drive else facts.map.nodes[node].zone
    check_network = f"check the storage network and firewalls between {_here(facts)} and {host}"
    if _runs_unreached(facts, node):
        return f"node {node} was running seconds ago, as its lease in etcd shows: {check_network}"
    if node in facts.leased_nodes and not facts.answers:
        return f"if node {node} has only just ended, start it again; otherwise {check_network}"
    if report.timed_out:
        remedy = f"see whether the host of node {node} runs, and can be reached"
    else:
        remedy = (
            f"start node {node} again; its log tells why it ended. If it will never come back:"
            f" {removal_command(node, drive)}"
        )
    # A host that is off gives no answer, or on the same subnet the same error as an ended daemon.
    if drive and drive.unit and drive.host not in facts.live_hosts:
        remedy += f". If {drive.host} is dead for good: sheepctl host remove {drive.host}"
    return remedy


def _in_service(facts: Facts, node: Node, report: NodeReport) -> Iterator[Finding]:
    n, drive = node.id, facts.drives.get(node.id)
    if node.state is NodeState.DRAINING:
        yield finding("node-draining", n, f"node {n} is draining")
    elif node.state is NodeState.RECOVERING and not facts.is_whole:
        yield finding("node-recovering", n, f"node {n} is recovering")
    if report.disk_hangs_s:
        text = f"node {n} is still in, but its drive hangs, for {report.disk_hangs_s:.0f} s now"
        yield finding("drive-hangs", n, text, f"look at the drive of node {n}{_uses(drive)}")
    if report.behind:
        text = (
            f"node {n} is behind: its data directory has lost writes that it had"
            " acknowledged, so its copies count only once they are resynced"
        )
        yield finding("node-behind", n, text)
    if report.diverged:
        text = (
            f"histories diverged: the cluster went on without {report.diverged} objects of node"
            f" {n}, which keeps them in quarantine"
        )
        yield finding(
            "histories-diverged",
            n,
            text,
            "sheepctl cluster check",
            amounts={"objects": report.diverged},
        )
    if report.unreadable_blocks >= MANY_UNREADABLE:
        text = (
            f"the drive of node {n} could not read blocks {report.unreadable_blocks} times since"
            " its daemon started: replace it"
        )
        remedy = (drive and drive.remedy) or replacement_command(n, drive)
        yield finding(
            "drive-failing", n, text, remedy, amounts={"errors": report.unreadable_blocks}
        )
    if problem := (report.conversion or {}).get("problem"):
        yield finding("conversion-stuck", n, f"node {n} cannot convert its object files: {problem}")


def check_troubles(facts: Facts) -> Iterator[Finding]:
    """Pass on what daemons and mounts report."""
    hosts = defaultdict(set)
    for report in facts.stalls:
        for disk in report.disks:
            hosts[disk].add(report.host)
    for code, subject, text in sorted(facts.troubles):
        if code not in CODES:  # The daemon is newer than this program.
            yield finding("other", code, text)
        elif code == "disk-stalled":
            where = f" (on {some(sorted(hosts[subject]))})" if subject in hosts else ""
            yield finding(code, subject, f"a disk waits: {text}{where}")
        else:
            yield finding(code, subject, text)


def check_mounts(facts: Facts) -> Iterator[Finding]:
    """Name the mounts that have vanished with open disks."""
    for mount in facts.lost_mounts:
        yield finding("mount-vanished", f"{mount.host}:{mount.path}", mount.reason, mount.remedy)
