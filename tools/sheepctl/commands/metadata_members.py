"""`sheepctl metadata rejoin` and `recover`: repairing etcd after members are lost.

Always holds:
- Neither command deletes a member's data, or touches a member that works.
- The nodes remember etcd's latest change. Data that lacks it wins only with --accept-loss.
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
from sheepctl.setup import etcd_alone
from sheepctl.setup.enrollment import refuse_expired
from sheepctl.setup.etcd_states import Members, hosts_in, look_at_members
from sheepctl.setup.guard import UNCHANGED, Plan, guarded
from sheepctl.setup.host_etcd import HostEtcd, endpoints, place_for_former_data
from sheepctl.setup.host_plan import IDENTITY, check_address, own_address
from sheepctl.setup.steps import Step, exclusively
from sheepfs.api.session import Address, Session, open_session
from sheepfs.core.clustermap import Node
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.metadata.etcd_probe import State
from sheepfs.metadata.restored import refuse_lost_write, refuse_restored
from sheepfs.tasks import gather

_ACCEPT = (
    'The nodes refuse older metadata: see "Accept an older etcd" in docs/operation/metadata.md.'
)
_AFTER_RECOVERY = (
    "etcd works, with this host as its only member. Give it its other members back:",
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
    return _report(arguments, plan, *_AFTER_RECOVERY)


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
    others = Address(endpoints(sources, etcd.ports.clients), arguments.cluster)
    async with open_session(others) as session:
        seen_more = await _ask_nodes(session) if etcd.has_data() else {}
    notes, warnings = members.describe(), []
    if etcd.has_data():
        place = place_for_former_data()
        warnings.append(f"This host's member of etcd is replaced. Its data moves to {place}.")
    blockers = [host for host in down if members.states[host] is not State.DIFFERS]
    if blockers:
        notes.append(f"The new member cannot join while etcd on {', '.join(blockers)} is down.")
    steps = [
        Step("remove this host's old member", partial(etcd.retire, sources)),
        Step("start a new member with the others' data", partial(_join, etcd, sources, blockers)),
    ]
    return Plan(steps, warnings=warnings, notes=notes, last_copies=_lost_changes(seen_more))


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
    _refuse(members.why_not_recover(has_data=etcd.has_data()), members)
    if lost or not arguments.dry_run:
        _refuse(members.why_unconfirmed(lost), members)
    cluster = arguments.cluster
    async with etcd_alone.trial(IDENTITY, cluster) as where, open_session(where) as session:
        _, revision = await session.store.list(session.keys.config)
        disks = len(await session.catalog.vdis.all())
        seen_more = await _ask_nodes(session)
    notes = [*members.describe(), f"This member has {disks} disks, at revision {revision}."]
    if not seen_more:
        notes.append("No node answers, so it is unknown whether that is the newest metadata.")
    elif not any(seen_more.values()):
        notes.append(f"Node {', '.join(map(str, seen_more))} has seen nothing newer.")
    drop_others = partial(etcd_alone.drop_other_members, IDENTITY, cluster)
    steps = [
        Step(f"stop etcd, and copy its data to {place_for_former_data()}", etcd_alone.keep_copy),
        Step("remove the other members", drop_others),
        Step("start etcd", etcd.start_alone),
    ]
    warning = "All other members of etcd are removed for good, with any change that only they have."
    return Plan(steps, warnings=[warning], notes=notes, last_copies=_lost_changes(seen_more))


async def _ask_nodes(session: Session) -> dict[int, bool]:
    """Return, for each node that answers, whether it has seen changes that this etcd lacks."""
    seen_more = {}

    async def ask(node: Node) -> None:
        try:
            async with session.connect(node.address, session.config.cluster) as link:
                seen, memory = link.seen, link.etcd_memory
        except SheepError:
            return
        try:
            await refuse_restored(session.store, session.keys, [("a node", seen)])
            await refuse_lost_write(session.store, session.keys, "a node", memory)
            seen_more[node.id] = False
        except UsageError:
            seen_more[node.id] = True

    await gather(ask, list((await session.cluster_map()).nodes.values()))
    return dict(sorted(seen_more.items()))


def _lost_changes(seen_more: dict[int, bool]) -> list[str]:
    nodes = ", ".join(str(node) for node, has_seen in seen_more.items() if has_seen)
    return [f"newer metadata, which node {nodes} has seen"] if nodes else []
