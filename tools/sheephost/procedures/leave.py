"""`sheepctl leave`: this host leaves its cluster for good.

Always holds:
- Nothing is changed before it is known that the others can do without this host.
- Its data is moved before its storage daemon stops. Its certificate is revoked last, so the command
  can resume after a failure.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.nodes.decommission import objections
from sheepfs.admin.nodes.drive_states import FAILED, HANGING
from sheepfs.admin.nodes.host_states import Host, is_at
from sheepfs.admin.nodes.node_groups import holding
from sheepfs.admin.nodes.nodes import empty, remove
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.identity.files import KEY
from sheepfs.metadata.etcd import DeniedError
from sheepfs.runtime.feedback import note
from sheephost.devices.node_files import RELEASED
from sheephost.drives.drive_content import node_on
from sheephost.drives.host_disks import has_drives
from sheephost.drives.node_work import forget_nodes
from sheephost.machine.machine import Machine
from sheephost.plan.cluster_view import METADATA, ClusterView
from sheephost.plan.guard import Planner, approve, execute, recording
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Erasure, Plan
from sheephost.plan.proof import Proof
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import record_on, recorded_on_failure
from sheephost.system import departure, host_etcd
from sheephost.system.enrollment import give_up_certificate, is_init_begun
from sheephost.system.host_plan import has_node
from sheephost.system.known_cluster import is_here, removed_nodes, this_host, with_current_members

_REVOKE = "this host's certificate is revoked"


class Left(NamedTuple):
    """The plan, and the directories with this host's old data, which a dry run does not seek."""

    plan: Plan
    old_data: Sequence[Path]


async def leave(machine: Machine, operator: Operator, where: Where) -> Left:
    """Take this host out of its cluster, or finish an earlier attempt. Raises SheepError."""
    machine.require_root()
    if not (is_init_begun(machine) or (machine.identity_dir / KEY).exists()):
        raise UsageError(
            "`sheepctl join` did not bring this host into a cluster, or it has left. For daemons"
            " that you set up by hand, see `sheepctl node remove --help`"
        )
    # If there is data, the cluster may be in use even though init did not finish.
    if is_init_begun(machine) and not departure.left_data(machine):
        note("`sheepctl cluster init` did not finish here: undoing its changes")
        plan = await _approve(machine, operator, partial(_plan_unused, machine))
        return await _carry_out(machine, operator, plan)
    if await _is_revoked(machine, where):
        note("this host's certificate is revoked: only local cleanup is left")
        plan = await _approve(machine, operator, partial(_plan_revoked, machine))
        return await _carry_out(machine, operator, plan)
    where = await with_current_members(machine, where)
    async with machine.open_session(where) as session, AsyncExitStack() as record:
        planner = partial(_plan, machine, session, record, operator.accepts_loss)
        plan = await _approve(machine, operator, planner)
        # Without that step, the whole cluster ends, and nobody is left to read a record.
        if any(step.what == _REVOKE for step in plan.steps):
            await record.enter_async_context(recording(machine, operator, session, "leave"))
        return await _carry_out(machine, operator, plan)


async def _is_revoked(machine: Machine, where: Where) -> bool:
    """Return whether this host is revoked, by an earlier attempt or from another host."""
    try:
        async with machine.open_session(where):
            return False
    except DeniedError:
        return True


async def _plan_unused(machine: Machine) -> Plan:
    """Return the plan for a host that nothing depends on. It involves no other host."""
    mounts, services = departure.end_mounts(machine), departure.end_services(machine)
    steps = [mounts, services, departure.end_etcd(machine), departure.forget_cluster(machine)]
    return Plan(steps, erases=_spare_etcd(machine))


async def _plan_revoked(machine: Machine) -> Plan:
    """An earlier attempt would have ended nodes and etcd. If they are left, they may be needed."""
    plan = await _plan_unused(machine)
    if has_drives(machine):
        plan = replace(plan, warnings=["Its nodes stop for good, and their data is not moved."])
    if host_etcd.is_ours(machine):
        plan = replace(plan, erases=[departure.etcd_erasure(machine)], last_copies=[METADATA])
    return plan


def _spare_etcd(machine: Machine) -> list[Erasure]:
    """Describe this host's data of etcd, which others have too, or which names no disk."""
    if not host_etcd.is_ours(machine):
        return []
    return [replace(departure.etcd_erasure(machine), is_harmless=True)]


async def _approve(machine: Machine, operator: Operator, planner: Planner) -> Plan:
    async def unless_disks_are_open() -> Plan:
        if programs := departure.programs_with_disks(machine):
            raise TerminalError(
                f"this host cannot leave yet: programs have disks open here, {programs}. Move these"
                " virtual machines to another host, or stop them"
            )
        return await planner()

    (plan,) = await approve(operator, unless_disks_are_open)
    return plan


async def _carry_out(machine: Machine, operator: Operator, plan: Plan) -> Left:
    await execute(operator, plan)
    return Left(plan, [] if operator.is_dry_run else departure.left_data(machine))


async def _plan(
    machine: Machine, session: Session, record: AsyncExitStack, accept_loss: bool
) -> Plan:
    view = await ClusterView.read(session)
    # A host of the same name at another address is not this one.
    me = this_host(machine, [h for h in view.hosts if not h.address or is_here(machine, h)])
    if view.hosts == [me] and await view.is_empty():
        note("the cluster has no other host, and no disk: it ends with this one")
        plan = await _plan_unused(machine)
        mounts, services, *rest = plan.steps
        steps = [mounts, services, *_release(machine, session, me.nodes), *rest]
        return replace(plan, steps=steps, asks_at_terminal=True)
    plan = await view.plan_removal(me.nodes, me)
    reasons = objections(me, view.hosts, view.map, view.statuses, view.members) or plan.refusals
    if reasons:
        raise TerminalError(
            f"this host cannot leave yet: {'; '.join(reasons)}. To end the whole cluster instead,"
            " and erase its disks, run `sheepctl host reset` on each host"
        )
    down = sorted(set(me.nodes).difference(view.up(me.nodes)))
    given_up = [node for node in down if holding(view.map, node).total]
    return replace(
        plan,
        steps=await _steps(machine, view, me, record, accept_loss),
        erases=_spare_etcd(machine),
        warnings=[f"Node {node} is down, so its copies are given up." for node in given_up],
        notes=[f"{me.name} will leave the cluster for good."],
        asks_at_terminal=True,
    )


async def _steps(
    machine: Machine, view: ClusterView, me: Host, record: AsyncExitStack, accept_loss: bool
) -> list[Step]:
    session, steps = view.session, [departure.end_mounts(machine)]
    if me.nodes:
        drain = partial(empty, session, view.map, me.nodes)
        steps.append(Step("its data moves to other hosts", drain))
    if erasable := _erasable(machine, view, me, await removed_nodes(session)):
        steps.append(Proof(session, erasable, "leave").step)
    steps.append(departure.end_services(machine))
    for node in me.nodes:
        forget = partial(remove, session, node, accept_loss=accept_loss)
        steps.append(Step(f"node {node} is removed", forget))
    steps += _release(machine, session)
    if etcd := host_etcd.member_here(machine, machine.identity_dir):
        others = [each.hosts[0] for each in view.members if each.answers and not is_at(each, me)]
        steps.append(Step("etcd goes on without this host", partial(etcd.leave, others)))
    revoke = Step(_REVOKE, partial(_revoke, machine, session, me, record))
    return [*steps, revoke, departure.forget_cluster(machine)]


async def _revoke(machine: Machine, session: Session, me: Host, record: AsyncExitStack) -> None:
    """End this host's records of unfinished work first: afterwards it cannot reach etcd."""
    await forget_nodes(session, me.nodes, machine.name())
    async with recorded_on_failure(session, record_on(machine.name(), "leave")):
        await record.aclose()
        await give_up_certificate(session)


def _erasable(machine: Machine, view: ClusterView, me: Host, removed: Collection[int]) -> list[int]:
    """Return the nodes whose working drives `host reset` could erase after `leave`.

    Those that run are included, because one may stop before its data has moved.
    """
    failed = {node for node in me.nodes if view.drives[node].state in (FAILED, HANGING)}
    candidates = {*me.nodes, *removed} - failed
    nodes = []
    for place in departure.left_data(machine) if candidates else ():
        with suppress(UsageError):  # It has failed, or is another cluster's.
            node = node_on(machine, place, view.session.config.cluster)
            if node is not None and node in candidates:
                nodes.append(node)
    return nodes


def _release(machine: Machine, session: Session, unused: Sequence[int] = ()) -> list[Step]:
    """Return a step that marks the drives of removed and unused nodes, if this host has any.

    `host reset` goes by these marks, because a host that has left cannot ask the cluster.
    """
    places = [place for place in departure.left_data(machine) if has_node(place)]

    async def mark() -> None:
        spare = {*unused, *await removed_nodes(session)}
        for place in places:
            with suppress(UsageError, OSError):  # A drive that has failed gets no mark.
                if node_on(machine, place, session.config.cluster) in spare:
                    (place / RELEASED).touch()

    return [Step("its drives are marked as no longer needed", mark)] if places else []
