"""Whether a cluster can spare a node while its drive is erased and encrypted.

This is stricter than the check before a restart, because the node's copies never come back.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from sheepfs.admin.base.codes import ABSENCES, DOWN
from sheepfs.admin.base.finding import Finding
from sheepfs.admin.health.health import health_with
from sheepfs.admin.nodes import drive_states
from sheepfs.admin.nodes.decommission import data_objections
from sheepfs.admin.nodes.node_groups import groups_of
from sheepfs.admin.nodes.nodes import say_without, without_now
from sheepfs.admin.nodes.survival import LOSES_DATA
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.pools import copies_in
from sheephost.plan.cluster_view import ClusterView
from sheephost.plan.plan import Plan
from sheephost.plan.proof import DAMAGE
from sheephost.system.restart_check import BLOCKING

_UNRELIABLE = (
    *(drive_states.FAILED, drive_states.MAINTENANCE, drive_states.DOWN),
    *(drive_states.HANGING, drive_states.FAILING, drive_states.SICK),
)
_PASSING = {
    *("node-recovering", "groups-resyncing", "recovery-running", "shards-uncounted"),
    *("groups-peering", "groups-await-leader"),
}
"""The findings that end by themselves."""
_DAMAGE = DAMAGE | {"histories-diverged", "lost-node-back", "loss-accepted"}
"""With these findings, the drive may have the only good copy of something."""
_STUCK = {"recovery-waits", "shard-rebuild-waits"}
_UNRELEASED = "a restore of the metadata is not released yet"
_JUDGED_HERE = ABSENCES | {"groups-degraded", "stripes-degraded"}
"""Health also reports these for the node that the conversion itself has stopped."""
_OTHER_WAY = "or move to another drive with `sheepctl drive replace {} DEVICE`"


class Obstacles(NamedTuple):
    """Why a node's drive must not be erased now.

    Attributes:
        lasting: what an operator must mend.
        passing: what ends by itself.
    """

    lasting: list[str]
    passing: list[str]


async def find_obstacles(view: ClusterView, node: int) -> Obstacles:
    """Judge the cluster apart from a node, which may run or be stopped. Raises NO_ANSWER."""
    others = [drive for drive in view.drives.values() if drive.node != node]
    lasting = [
        f"the drive of node {drive.node} on {drive.host} has the state {drive.state}"
        for drive in others
        if drive.state in _UNRELIABLE
    ]
    if view.map.restore:
        lasting.append(_UNRELEASED)
    passing = recovering(view.map)
    health = await health_with(view.session, view.map, view.statuses, view.members)
    is_stopped = node not in view.running
    for each in health.findings:
        if _is_damage(each):
            lasting.append(each.text)
        elif is_stopped and each.subject == str(node):
            continue
        elif each.code in _PASSING:
            passing.append(each.text)
        elif each.code in (BLOCKING | _STUCK) - _JUDGED_HERE:
            lasting.append(each.text)
    spared = 1 if is_stopped else 0
    if not passing and (count := groups_short_of_copies(view.map, view.running, spared)):
        lasting.append(f"{count} groups lack copies already")
    return Obstacles(lasting, passing)


async def find_damage(view: ClusterView) -> list[str]:
    """Return the signs that data is lost or out of reach. Raises NO_ANSWER.

    A rescue may then need even the drive of a removed node.
    """
    health = await health_with(view.session, view.map, view.statuses, view.members)
    found = [each.text for each in health.findings if _is_damage(each)]
    return [*found, _UNRELEASED] if view.map.restore else found


def _is_damage(finding: Finding) -> bool:
    return finding.code in _DAMAGE or (finding.severity == DOWN and finding.code not in _PASSING)


def recovering(found: ClusterMap) -> list[str]:
    """Return a line for each node that is still fetching data."""
    busy = (node for node in found.nodes.values() if node.state is NodeState.RECOVERING)
    return [f"node {node.id} is recovering" for node in busy]


def groups_short_of_copies(found: ClusterMap, running: Collection[int], spared: int = 0) -> int:
    """Count the groups and stripes that lack more than `spared` copies on the running nodes."""
    lacking = [
        copies_in(pool) - sum(node in running for node in group.sync)
        for pool, _, group in groups_of(found)
    ]
    lacking += [
        sum(slot.holder not in running for slot in stripe.slots)
        for pool in found.cold.values()
        for stripe in pool.stripes
        if stripe.changed
    ]
    return sum(count > spared for count in lacking)


def why_no_drain(view: ClusterView, node: int) -> str:
    """Say why a node's data cannot move to other drives first; empty if it can."""
    if node not in view.running:
        return "the node is stopped"
    if len(view.map.nodes) == 1 or any(data_objections([node], view.map, view.statuses)):
        return "the other drives are too few or too full"
    return ""


async def plan_absence(view: ClusterView, node: int) -> Plan:
    """Return what it costs if a node's copies are given up, and are rebuilt only later."""
    loss, other_way = await view.plan_loss([node], ()), _OTHER_WAY.format(node)
    after = without_now(view.map, view.statuses, [node])
    if loss.last_copies:
        refusal = (
            f"node {node} has the only copy of {' and '.join(loss.last_copies)}, which the other"
            " drives cannot take. Give such disks more copies with `sheepctl vdi copies`,"
        )
    elif after.stopped:
        refusal = f"without node {node}, {say_without(after)}. Add a drive first,"
    elif len(view.map.nodes) == 1:
        refusal = f"node {node} is the only one. Add a drive first,"
    else:
        warnings = [
            f"Its data cannot move first, because {why_no_drain(view, node)}. That data has ONE"
            " COPY FEWER until the drive is encrypted and filled again."
        ]
        risks = loss.survival.new_risks if loss.survival else ()
        if hosts := sorted(risk.host for risk in risks if risk.effect == LOSES_DATA):
            warnings.append(f"Meanwhile the loss of {' or '.join(hosts)} would lose data.")
        return Plan(warnings=warnings)
    return Plan(refusals=[f"{refusal} {other_way}"])
