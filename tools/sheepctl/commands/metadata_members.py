"""`sheepctl metadata rejoin` and `recover`: repairing etcd after members are lost.

Always holds:
- Neither command deletes a member's data, or touches a member that works.
- The nodes remember etcd's latest change. If one shows that the data to be kept lacks it, the
  command needs --accept-loss.
- Each plan is made from what the host and etcd show, so an interrupted command can be run again.
"""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from urllib.parse import urlsplit

from sheepctl.output import answer
from sheepctl.setup import etcd_alone, etcd_database
from sheepctl.setup.enrollment import refuse_expired
from sheepctl.setup.etcd_states import Members, hosts_in, look_at_members
from sheepctl.setup.etcd_witnesses import Witnesses, ask_witnesses
from sheepctl.setup.guard import UNCHANGED, Plan, guarded
from sheepctl.setup.host_etcd import DATA, HostEtcd, check_room, endpoints, place_for_former_data
from sheepctl.setup.host_plan import IDENTITY, check_address, own_address
from sheepctl.setup.steps import Step, exclusively
from sheepfs.api.session import Address, open_session
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.metadata.etcd_identity import RUNBOOK
from sheepfs.metadata.etcd_probe import State

_ACCEPT = (
    'The nodes refuse older metadata: see "Accept an older etcd" in docs/operation/metadata.md.'
)
_WITHOUT_LOG = (
    "This member has lost its log, so its database becomes a new etcd. Prefer a member that has"
    " both. The former members will not stop by themselves: keep them off until they rejoin."
)
_AFTER_RECOVERY = (
    "Give etcd its other members back:",
    "- on each host that still runs: sheepctl metadata rejoin",
    "- for hosts that are gone: see docs/operation/runbooks/dead-host.md",
)


async def metadata_rejoin(arguments: Namespace) -> int:
    etcd = _own_member()
    with exclusively():
        plan = await guarded(arguments, partial(_plan_rejoin, arguments, etcd))
    return _report(arguments, plan, "This host's member of etcd works, and agrees with the others.")


async def metadata_recover(arguments: Namespace) -> int:
    etcd = _own_member()
    with exclusively():
        plan = await guarded(arguments, partial(_plan_recovery, arguments, etcd))
    advice = _AFTER_RECOVERY if len(hosts_in(arguments)) > 1 else ()
    return _report(arguments, plan, "etcd works, with this host as its only member.", *advice)


def _report(arguments: Namespace, plan: Plan, *lines: str) -> int:
    content = {"changed": bool(plan.steps) and not arguments.dry_run, **plan.content()}
    if arguments.dry_run:
        return answer(arguments, content)
    return answer(arguments, content, *lines, *([_ACCEPT] if plan.last_copies else []))


def _own_member() -> HostEtcd:
    """Return this host's member. Raises SheepError: it has none that could run."""
    if os.geteuid() != 0:
        raise UsageError("this changes the host: run it as root")
    etcd = HostEtcd.here(IDENTITY)
    if etcd is None:
        raise UsageError(
            "sheepctl has set up no member of etcd on this host. If the host has lost its settings,"
            " `sheepctl cluster token` on another host prints the command that brings them back"
        )
    if not own_address([etcd.address]):
        raise UsageError(f"etcd needs the address {etcd.address}, which this host does not have")
    refuse_expired(IDENTITY)
    return etcd


async def _look(arguments: Namespace, etcd: HostEtcd) -> tuple[Members, list[str]]:
    """Return the state of each member, and the voters' addresses if any member tells them."""
    hosts = sorted({etcd.address, *hosts_in(arguments)})
    members = await look_at_members(arguments, hosts, etcd.address)
    voters = []
    if asked := members.sources or [host for host in hosts if members.states[host].is_running]:
        with suppress(TerminalError):
            urls = [one["peerURLs"][0] for one in etcd.list(asked) if not one.get("isLearner")]
            voters = [urlsplit(url).hostname or "" for url in urls]
    # This host's settings learn of a new member only at the daily upkeep.
    if not set(voters) <= set(hosts):
        members = await look_at_members(arguments, sorted({*hosts, *voters}), etcd.address)
    return members, voters


def _refuse(reason: str, members: Members) -> None:
    """If there is a reason, raise TerminalError with it and the state of each member."""
    if reason:
        error = TerminalError(f"{UNCHANGED}: {reason}")
        for line in members.describe():
            error.add_note(line)
        raise error


async def _plan_rejoin(arguments: Namespace, etcd: HostEtcd) -> Plan:
    members, voters = await _look(arguments, etcd)
    sources = members.sources
    down = [host for host in members.others if host in voters and host not in sources]
    if members.works_here and sources and not down:
        return Plan(notes=[*members.describe(), "There is nothing to replace on this host."])
    _refuse(members.why_not_rejoin(voters), members)
    if etcd.address not in voters and len(voters) >= len(hosts_in(arguments)):
        _refuse("etcd has all its members: another host has taken this one's place", members)
    check_room()
    notes, warnings, witnesses = members.describe(), [], Witnesses()
    others = Address(endpoints(sources, etcd.ports.clients), arguments.cluster)
    # This also refuses an etcd that does not have the cluster.
    async with open_session(others) as session:
        if etcd.has_data():
            place = place_for_former_data()
            warnings.append(f"This host's member of etcd is replaced. Its data moves to {place}.")
            witnesses = await ask_witnesses(session)
    notes += witnesses.describe()
    if witnesses.ahead:
        notes.append(f"This member may be the right one, and the others wrong: see {RUNBOOK}")
    blockers = [host for host in down if members.states[host] is not State.DIFFERS]
    if blockers:
        notes.append(f"The new member cannot join while etcd on {', '.join(blockers)} is down.")
    steps = [
        Step("remove this host's old member", partial(etcd.retire, sources)),
        Step("start a new member with the others' data", partial(_join, etcd, sources, blockers)),
        Step("compare it with the others", partial(_compare, arguments, etcd)),
    ]
    return Plan(
        steps,
        warnings=warnings,
        notes=notes,
        last_copies=_lost_changes(witnesses),
        remedy="First find out which member has the right data",
    )


async def _compare(arguments: Namespace, etcd: HostEtcd) -> None:
    members, _ = await _look(arguments, etcd)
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


async def _plan_recovery(arguments: Namespace, etcd: HostEtcd) -> Plan:
    lost = [check_address(text) for text in arguments.lost]
    members, voters = await _look(arguments, etcd)
    if members.works_here and voters == [etcd.address]:
        return Plan(notes=["There is nothing left to recover."])
    cluster = arguments.cluster
    lacks_log = not etcd.has_data() and etcd_database.has_cluster(DATA, cluster)
    _refuse(members.why_not_recover(has_data=etcd.has_data() or lacks_log), members)
    if lost or not arguments.dry_run:
        _refuse(members.why_unconfirmed(lost), members)
    async with etcd_alone.trial(IDENTITY, cluster) as where, open_session(where) as session:
        _, revision = await session.store.list(session.keys.config)
        disks = len(await session.catalog.vdis.all())
        witnesses = await ask_witnesses(session)
    notes = [*members.describe(), f"This member is at revision {revision}. Disks: {disks}"]
    notes += witnesses.describe()
    if witnesses.ahead:
        notes.append("This member is outdated.")
    drop_others = partial(etcd_alone.drop_other_members, IDENTITY, cluster)
    steps = [
        Step(f"stop etcd, and copy its data to {place_for_former_data()}", etcd_alone.keep_copy),
        Step("remove the other members", drop_others),
        Step("start etcd", etcd.start_alone),
    ]
    warning = "All other members of etcd are removed for good, with any change that only they have."
    return Plan(
        steps,
        warnings=[warning, _WITHOUT_LOG] if lacks_log else [warning],
        notes=notes,
        last_copies=_lost_changes(witnesses),
        remedy="Try the member of another host first",
    )


def _lost_changes(witnesses: Witnesses) -> list[str]:
    return ["the newest changes to the metadata"] if witnesses.ahead else []
