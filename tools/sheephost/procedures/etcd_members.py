"""`sheepctl metadata rejoin` and `recover`: repairing etcd after members are lost.

Always holds:
- Neither command deletes a member's data, or touches a member that works.
- The nodes remember etcd's latest change. If one shows that the data to be kept lacks it, the
  command needs --accept-loss.
- `rejoin` writes its record only after the approval: a write changes the revision that is judged.
- Each plan is made from what the host and etcd show, so an interrupted command can be run again.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple
from urllib.parse import urlsplit

import trio

from sheepfs.admin.base.session import Address, Where
from sheepfs.core.errors import TerminalError, UnreachableError, UsageError
from sheepfs.core.restore import STATUS
from sheepfs.core.timeline import MEMBER
from sheepfs.metadata.etcd_identity import RUNBOOK
from sheepfs.metadata.etcd_probe import State
from sheepfs.recovery import hold
from sheepfs.runtime.feedback import note
from sheephost.machine.locks import exclusively
from sheephost.machine.machine import Machine
from sheephost.plan.guard import UNCHANGED, approve, execute, guarded, recording_if_possible
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import record_on
from sheephost.restore import etcd_alone, etcd_database, other_side
from sheephost.restore.etcd_states import Members, look_at_members
from sheephost.restore.etcd_witnesses import Witnesses, ask_witnesses
from sheephost.restore.host_sources import HostSources, describe_unheard
from sheephost.system import host_etcd
from sheephost.system.enrollment import refuse_expired
from sheephost.system.host_etcd import (
    HostEtcd,
    check_room,
    endpoints,
    hosts_in,
    place_for_former_data,
)
from sheephost.system.host_plan import check_address, own_address

CHECK_IN_S = 10.0
"""Daemons that were waiting for etcd get this long to bring their maps."""
POLL_S = 0.5
_NEWEST = "the newest changes to the metadata"
_WITHOUT_LOG = (
    "This member has lost its log, so its database becomes a new etcd. Prefer a member that has"
    " both. The former members will not stop by themselves: keep them off until they rejoin."
)


class Rejoined(NamedTuple):
    """The plan that has run. Without a member of etcd on this host, only its nodes have joined."""

    plan: Plan
    has_member: bool


async def rejoin(machine: Machine, operator: Operator, where: Where) -> Rejoined:
    """Replace this host's member, and give up what its drives have from another side.

    Raises SheepError.
    """
    has_member = host_etcd.member_here(machine, machine.identity_dir) is not None
    if not has_member and await _has_drives_elsewhere(machine, where):
        plan = await guarded(operator, partial(other_side.with_drives, machine, Plan(), where))
        return Rejoined(plan, has_member=False)
    etcd = _own_member(machine)
    with exclusively(machine.setup_lock):
        kept: list[Where] = []
        (plan,) = await approve(operator, partial(_plan_rejoin, machine, where, etcd, kept))
        record = record_on(machine.name(), "metadata rejoin")
        async with recording_if_possible(machine, operator, kept[-1], record):
            await execute(operator, plan)
    return Rejoined(plan, has_member=True)


async def _has_drives_elsewhere(machine: Machine, where: Where) -> bool:
    with suppress(UnreachableError):
        return bool((await other_side.with_drives(machine, Plan(), where)).steps)
    return False


async def recover(
    machine: Machine, operator: Operator, where: Where, lost: Sequence[str] = ()
) -> Plan:
    """Remove all other members, and return the plan that has run. Raises SheepError.

    Args:
        lost: the addresses of all other hosts, to confirm that their members are gone for good.
    """
    etcd = _own_member(machine)
    with exclusively(machine.setup_lock):
        lost = [check_address(text) for text in lost]
        planner = partial(_plan_recovery, machine, where, etcd, lost, operator.is_dry_run)
        return await guarded(operator, planner)


def _own_member(machine: Machine) -> HostEtcd:
    """Return this host's member. Raises SheepError: it has none that could run."""
    machine.require_root()
    etcd = host_etcd.member_here(machine, machine.identity_dir)
    if etcd is None:
        raise UsageError(
            "sheepctl has set up no member of etcd on this host. If the host has lost its settings,"
            " `sheepctl cluster token` on another host prints the command that brings them back"
        )
    if not own_address(machine, [etcd.address]):
        raise UsageError(f"etcd needs the address {etcd.address}, which this host does not have")
    refuse_expired(machine, machine.identity_dir)
    return etcd


async def _look(machine: Machine, where: Where, etcd: HostEtcd) -> tuple[Members, list[str]]:
    """Return the state of each member, and the voters' addresses if any member tells them."""
    hosts = sorted({etcd.address, *hosts_in(where)})
    members = await look_at_members(machine, where, hosts, etcd.address)
    voters = []
    if asked := members.sources or [host for host in hosts if members.states[host].is_running]:
        with suppress(TerminalError):
            urls = [one["peerURLs"][0] for one in etcd.list(asked) if not one.get("isLearner")]
            voters = [urlsplit(url).hostname or "" for url in urls]
    # This host's settings learn of a new member only at the daily upkeep.
    if not set(voters) <= set(hosts):
        members = await look_at_members(machine, where, sorted({*hosts, *voters}), etcd.address)
    return members, voters


def _refuse(reason: str, members: Members) -> None:
    """If there is a reason, raise TerminalError with it and the state of each member."""
    if reason:
        error = TerminalError(f"{UNCHANGED}: {reason}")
        for line in members.describe():
            error.add_note(line)
        raise error


async def _plan_rejoin(machine: Machine, where: Where, etcd: HostEtcd, kept: list[Where]) -> Plan:
    """Return the plan, and append to `kept` the address of the members whose data stays."""
    members, voters = await _look(machine, where, etcd)
    sources = members.sources
    down = [host for host in members.others if host in voters and host not in sources]
    if members.works_here:
        kept.append(_here(where, etcd))
        only_notes = Plan(notes=members.describe())
        plan = await other_side.with_drives(machine, only_notes, _here(where, etcd))
        if plan.steps:
            return plan
        if sources and not down:
            return Plan(notes=[*members.describe(), "There is nothing to replace on this host."])
    _refuse(members.why_not_rejoin(voters), members)
    if etcd.address not in voters and len(voters) >= len(hosts_in(where)):
        _refuse("etcd has all its members: another host has taken this one's place", members)
    etcd.check_version(sources)
    check_room(machine)
    notes, warnings, witnesses = members.describe(), [], Witnesses()
    others = Address(endpoints(sources, etcd.ports.clients), where.cluster)
    kept.append(others)
    # This also refuses an etcd that does not have the cluster.
    async with machine.open_session(others) as session:
        if host_etcd.has_data(machine):
            place = place_for_former_data(machine)
            warnings.append(f"This host's member of etcd is replaced. Its data moves to {place}.")
            witnesses = await ask_witnesses(machine, session)
    notes += witnesses.describe()
    blockers = [host for host in down if members.states[host] is not State.DIFFERS]
    if blockers:
        notes.append(f"The new member cannot join while etcd on {', '.join(blockers)} is down.")
    steps = [
        Step("remove this host's old member", partial(etcd.retire, sources)),
        Step("start a new member with the others' data", partial(_join, etcd, sources, blockers)),
        Step("compare it with the others", partial(_compare, machine, where, etcd)),
    ]
    last_copies, remedy = _lost_changes(witnesses), f"First see which side to keep: {STATUS}"
    plan = Plan(steps, warnings=warnings, notes=notes, last_copies=last_copies, remedy=remedy)
    return await other_side.with_drives(machine, plan, others)


def _here(where: Where, etcd: HostEtcd) -> Address:
    return Address(endpoints([etcd.address], etcd.ports.clients), where.cluster)


async def _compare(machine: Machine, where: Where, etcd: HostEtcd) -> None:
    members, _ = await _look(machine, where, etcd)
    if not members.works_here:
        raise TerminalError(f"the new member {members.states[etcd.address].value}: see {RUNBOOK}")


def _join(etcd: HostEtcd, sources: Sequence[str], down: Sequence[str]) -> None:
    # Only now: if two members of five are lost, one must be removed before the other can join.
    if down:
        raise TerminalError(
            f"etcd admits no new member while the one on {', '.join(down)} is down. Start that one,"
            " run `sheepctl metadata rejoin` there, or give its host up with `sheepctl host"
            " remove`. Then run this command again"
        )
    etcd.join(sources)


async def _plan_recovery(
    machine: Machine, where: Where, etcd: HostEtcd, lost: Sequence[str], is_dry_run: bool
) -> Plan:
    members, voters = await _look(machine, where, etcd)
    go_on = Step("wait for the nodes", partial(_go_on, machine, _here(where, etcd)))
    if members.works_here and voters == [etcd.address]:
        async with machine.open_session(_here(where, etcd)) as session:
            found = await session.cluster_map()
        if found.awaits_saved_maps and found.chain and found.chain[-1].origin.kind == MEMBER:
            return Plan([go_on])
        return Plan(notes=["There is nothing left to recover."])
    cluster = where.cluster
    has_data = host_etcd.has_data(machine)
    lacks_log = not has_data and etcd_database.has_cluster(machine.etcd_data, cluster)
    _refuse(members.why_not_recover(has_data=has_data or lacks_log), members)
    if lost or not is_dry_run:
        _refuse(members.why_unconfirmed(lost), members)
    member, witnesses = await etcd_alone.examine(machine, machine.identity_dir, cluster)
    copies = HostSources(machine, member.export.cluster)
    notes = [*members.describe(), *copies.describe(member)]
    notes += [f"This member is at revision {member.export.revision}.", *witnesses.describe()]
    notes += describe_unheard(member.export, witnesses.silent)
    last_copies, remedy = _lost_changes(witnesses), "Try the member of another host first"
    if copies.newer_than(member):
        last_copies = [_NEWEST]
        remedy = "This host has a newer copy: use `sheepctl cluster restore`"
    if last_copies:
        notes.append("This member is outdated.")
    drop_others = partial(etcd_alone.drop_other_members, machine, machine.identity_dir, cluster)
    keep_copy = partial(etcd_alone.keep_copy, machine)
    steps = [
        Step(f"stop etcd, and copy its data to {place_for_former_data(machine)}", keep_copy),
        Step("remove the other members", drop_others),
        Step("start etcd", etcd.start_alone),
        go_on,
    ]
    warning = "All other members of etcd are removed for good, with any change that only they have."
    warnings = [warning, _WITHOUT_LOG] if lacks_log else [warning]
    return Plan(steps, warnings=warnings, notes=notes, last_copies=last_copies, remedy=remedy)


async def _go_on(machine: Machine, where: Where) -> None:
    """Serve without the nodes that stay silent, unless a running one has yet to add its map."""
    async with machine.open_session(where) as session:
        with trio.move_on_after(CHECK_IN_S):
            while (await session.cluster_map()).awaits_saved_maps:  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            return
        if (await ask_witnesses(machine, session)).ahead:
            note("no VM can start until the nodes that know more than this etcd have restarted")
        else:
            await hold.stop_waiting(session.store, session.keys)


def _lost_changes(witnesses: Witnesses) -> list[str]:
    return [_NEWEST] if witnesses.ahead else []
