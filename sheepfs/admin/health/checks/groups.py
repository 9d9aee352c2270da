"""Checks of the placement groups: whether they serve, and whether they have all their copies."""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.nodes.loss_assessment import waiting_groups
from sheepfs.admin.nodes.readiness import peering_reasons, unadmitted_groups
from sheepfs.admin.nodes.recovery import node_recoveries, sentence, whole_recovery
from sheepfs.core.node_status import RECOVERY_PAUSED
from sheepfs.core.outage import awaited, will_resume


def check_pools(facts: Facts) -> Iterator[Finding]:
    """Count the groups that lack copies."""
    nodes = len(facts.map.nodes)
    for pool in facts.pools:
        of_all = f"of {pool.groups} groups of the pool of {pool.name}"
        if pool.stopped:
            text = f"{pool.stopped} {of_all} take no writes: too few of their nodes are up"
            yield finding("groups-stopped", "", text, amounts={"groups": pool.stopped})
        if pool.degraded:
            text = f"{pool.degraded} {of_all} have fewer good copies than they should"
            yield finding("groups-degraded", "", text)
        if pool.joining and not facts.is_whole:
            yield finding("groups-resyncing", "", f"{pool.joining} {of_all} are resyncing")
        if 0 < nodes < pool.copies:
            text = f"{pool.copies} copies are asked for, but there are {nodes} nodes"
            remedy = (
                "add nodes, or use fewer (sheepctl vdi copies; for new disks, sheepctl cluster"
                " copies)"
            )
            yield finding("too-few-nodes", "", text, remedy)


def check_outage(facts: Facts) -> Iterator[Finding]:
    """Say what groups wait for after all their nodes were down."""
    if facts.answers and (groups := waiting_groups(facts.map)):
        nodes = sorted({node for group in groups for node in awaited(facts.map, *group)})
        named = ", ".join(f"{n} ({'behind' if n in facts.up else 'down'})" for n in nodes)
        text = f"{len(groups)} groups serve nothing, and wait for the data of node {named}"
        remedy = (
            "bring it back. If that is gone for good, `sheepctl cluster recover` shows what would"
            " be lost. To go on without it: sheepctl cluster recover --accept-loss"
        )
        if all(will_resume(facts.map, *group) for group in groups):
            remedy = "wait. Other nodes have that data too, and take over after the peer wait"
        yield finding("groups-await-node", "", text, remedy, amounts={"groups": len(groups)})
    for text in peering_reasons(facts.map, facts.answers):
        yield finding("groups-peering", "", text)
    if count := unadmitted_groups(facts.map, facts.answers):
        text = f"{count} groups serve nothing: the leader has yet to readmit their nodes"
        yield finding("groups-await-leader", "", text)


def check_recovery(facts: Facts) -> Iterator[Finding]:
    """Tell the progress of recovery. One that is stuck is a trouble of its own."""
    nodes = node_recoveries(facts.answers)
    recovery = whole_recovery(nodes)
    if recovery and recovery.waits:
        is_paused = all(each.waits in ("", RECOVERY_PAUSED) for each in nodes)
        yield finding("recovery-waits", "paused" if is_paused else "stuck", sentence(recovery))
    elif recovery and not facts.is_whole:
        yield finding("recovery-running", "", sentence(recovery))
