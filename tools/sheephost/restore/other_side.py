"""Giving up what this host's drives have from another timeline, for `sheepctl metadata rejoin`.

Always holds: a drive's writes are given up only if the plan has named that drive.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial

import trio

from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.base.text import some_of
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import VdiRecord
from sheepfs.core.restore import STATUS
from sheepfs.core.timeline import Verdict, describe, id_of, judge, seen_from
from sheepfs.recovery import admission, hold, sources
from sheepfs.recovery.admission import DivergedRecord
from sheephost.machine.machine import Machine
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.restore import restored_host
from sheephost.restore.etcd_witnesses import OwnNode, own_nodes
from sheephost.restore.host_sources import HostSources, report_newer_copies
from sheephost.system import departure

BACK_WITHIN_S = 300.0
POLL_S = 0.5
MOST_NAMES = 50


def verdict_on(drive: OwnNode, current: ClusterMap) -> Verdict:
    """Judge a drive as its daemon would. While that runs, its last epoch counts as written."""
    return judge(drive.past, current.chain, is_open=current.awaits_saved_maps, is_first=False)


def drives_elsewhere(machine: Machine, current: ClusterMap) -> list[OwnNode]:
    """Return this host's drives that were served on a timeline which this map lacks."""
    elsewhere = (Verdict.REWINDS, Verdict.DIVERGED)
    drives = [
        drive._replace(past=seen_from(drive.past, current.past))
        for drive in own_nodes(machine, current.cluster)
        if id_of(drive.past.chain) != current.timeline
    ]
    return [drive for drive in drives if verdict_on(drive, current) in elsewhere]


async def with_drives(machine: Machine, plan: Plan, where: Where) -> Plan:
    """Add what this host's drives need to join the etcd at `where`. Raises SheepError."""
    async with machine.open_session(where) as session:
        current = await session.cluster_map()
        drives = drives_elsewhere(machine, current)
        # Only the daemons know the data directories that sheepctl has not set up.
        written = {one.node: one.timeline for one in await _waiting_here(machine, session)}
        for drive in drives:
            if verdict_on(drive, current) is Verdict.DIVERGED:
                written[drive.node] = id_of(drive.past.chain)
        if not (drives or written):
            return plan
        disks = await _changed_disks(machine, session, written.values())
        scarce = await _disks_only_on(session, current, written)
        has_nodes = await _has_nodes(session, current)
    nodes = sorted({*written, *(drive.node for drive in drives)})
    steps = [*plan.steps, Step("record the decision", partial(_give_up, machine, where, written))]
    programs = departure.programs_with_disks(machine) if drives else ""
    refusals = [f"shut this host's VMs down first: {programs}"] if programs else []
    if written and not has_nodes:
        refusals = [f"no node runs on etcd's side, so this host may have the only data: {STATUS}"]
    if drives:
        stop = partial(restored_host.stop_services, machine)
        steps.insert(0, Step("stop sheepfs on this host", stop))
        steps.append(Step("start sheepfs", partial(restored_host.start_services, machine)))
    wait = partial(_wait_for_nodes, machine, where, nodes)
    steps.append(Step("wait for this host's nodes", wait))
    lost = [f"what node {node} has written on {describe(written[node])}" for node in written]
    if disks:
        lost.append(f"that side's changes to {some_of(disks, MOST_NAMES)}")
    if written and scarce:
        lost.append(f"older data of {some_of(scarce, MOST_NAMES)}, if that side has replaced it")
    return replace(
        plan,
        steps=steps,
        warnings=[*plan.warnings, f"This host joins the side on {describe(current.timeline)}."],
        last_copies=lost or plan.last_copies,
        refusals=refusals,
        remedy="`sheepctl metadata status` says how to keep this host's side instead",
    )


async def _disks_only_on(
    session: Session, current: ClusterMap, nodes: Collection[int]
) -> list[str]:
    """Name the disks of the pools whose groups still count on one of these nodes."""
    pools = {
        pool
        for pool, groups in current.used_pools.items()
        if any(set(group.sync).intersection(nodes) for group in groups)
    }
    return [name for name, disk, _ in await session.catalog.vdis.all() if disk.pool in pools]


async def _has_nodes(session: Session, current: ClusterMap) -> bool:
    """Return whether any node runs on etcd's timeline. Its lease may have ended in the outage."""
    if await hold.running_nodes(session.store, session.keys):
        return True
    reports = await session.reports(current)
    return any(report.timeline == current.timeline for report in reports.values())


async def _waiting_here(machine: Machine, session: Session) -> list[DivergedRecord]:
    waiting = await admission.diverged(session.store, session.keys)
    return [drive for drive in waiting if drive.host == machine.name()]


async def _changed_disks(
    machine: Machine, session: Session, timelines: Collection[str]
) -> set[str]:
    """Name the disks that were in use on those timelines, or differ from the ones in etcd."""
    kept = {name: (one.map, one.generation) for name, one, _ in await session.catalog.vdis.all()}
    names = set()
    for copy in HostSources(machine, session.config.cluster).copies:
        for key, value in copy.export.keys.items():
            if copy.map.timeline in timelines and key.startswith("vdis/"):
                name, disk = key.removeprefix("vdis/"), VdiRecord.decode(value)
                if not disk.clean or kept.get(name) != (disk.map, disk.generation):
                    names.add(name)
    return names


async def _give_up(machine: Machine, where: Where, nodes: Collection[int]) -> None:
    """Only now that the daemons serve nothing is it known how far their drives were written."""
    async with machine.open_session(where) as session:
        decisions = await _waiting_here(machine, session)
        for drive in drives_elsewhere(machine, await session.cluster_map()):
            decisions.append(DivergedRecord(drive.node, id_of(drive.past.chain), drive.past.epoch))
        for decision in sorted(decisions, key=lambda one: one.epoch):
            if decision.node in nodes:
                await admission.give_up(session.store, session.keys, decision)
        if nodes:
            await _dismiss_own_copies(machine, session)


async def _dismiss_own_copies(machine: Machine, session: Session) -> None:
    """The metadata of the side that is given up is not worth a finding."""
    await report_newer_copies(machine, session)
    found = await sources.newer_copies(session.store, session.keys, await session.cluster_map())
    own = [copy for copy in found if copy.host == machine.name()]
    await sources.dismiss(session.store, session.keys, own)


async def _wait_for_nodes(machine: Machine, where: Where, nodes: Sequence[int]) -> None:
    async with machine.open_session(where) as session:
        with trio.move_on_after(BACK_WITHIN_S):
            while not await _are_back(machine, session, nodes):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            return
    raise TerminalError("this host's nodes have not joined yet: see `sheepctl metadata status`")


async def _are_back(machine: Machine, session: Session, nodes: Sequence[int]) -> bool:
    current = await session.cluster_map()
    if drives_elsewhere(machine, current):
        return False
    for node in current.nodes.keys() & nodes:
        if await session.store.get(session.keys.alive_node(node)) is None:
            return False
        if current.nodes[node].state is NodeState.DOWN and not current.awaits_saved_maps:
            return False
    return True
