"""`sheepctl metadata status`: compare all metadata within reach, and advise the next command."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.repair.doubts import doubtful_disks
from sheepfs.core.clustermap import ClusterMap, endpoint
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.node_status import NodeReport
from sheepfs.core.records import NodeWish
from sheepfs.core.timeline import UNKNOWN, Verdict, id_of
from sheepfs.identity.roles import REVOKED
from sheepfs.metadata.etcd_probe import State
from sheepfs.recovery import admission, hold, sources
from sheepfs.recovery.sources import Copy
from sheephost.machine.locks import exclusively
from sheephost.machine.machine import Machine
from sheephost.restore import etcd_alone, etcd_database, recovery_advice, restore_source
from sheephost.restore.etcd_states import Members, look_at_members
from sheephost.restore.etcd_witnesses import ask_witnesses
from sheephost.restore.host_sources import HostSources, describe_unheard, hosts_of
from sheephost.restore.other_side import drives_elsewhere, verdict_on
from sheephost.restore.recovery_advice import Advice, Outage, Situation
from sheephost.system import host_etcd
from sheephost.system.host_etcd import hosts_in, is_set_up_by_sheepctl


class Status(NamedTuple):
    """The state of etcd's members, lines on the metadata that was found, and what to do next."""

    members: Members
    found: list[str]
    advice: Advice


async def compare_metadata(machine: Machine, where: Where) -> Status:
    """Look at etcd, the nodes and this host's copies. It changes nothing. Raises SheepError."""
    members, answering = Members({}), where
    if is_set_up_by_sheepctl(where):
        own = host_etcd.member_here(machine, machine.identity_dir)
        if own and not machine.is_root():
            raise UsageError("only root can read this host's copies of the metadata")
        members = await look_at_members(machine, where, hosts_in(where), own.address if own else "")
        working = [host for host, state in members.states.items() if state is State.WORKS]
        answering = host_etcd.on_hosts(where, working)
    if not answering.etcd:
        return Status(members, *await _without_etcd(machine, where, members))
    async with machine.open_session(answering) as session:
        return Status(members, *await _with_etcd(machine, session, members))


async def _without_etcd(
    machine: Machine, where: Where, members: Members
) -> tuple[list[str], Advice]:
    lines, member = [], None
    identity, cluster = machine.identity_dir, where.cluster
    if members.own and (
        host_etcd.has_data(machine) or etcd_database.has_cluster(machine.etcd_data, cluster)
    ):
        try:
            with exclusively(machine.setup_lock):
                member, witnesses = await etcd_alone.examine(machine, identity, cluster)
            lines += [*witnesses.describe(), *describe_unheard(member.export, witnesses.silent)]
        except SheepError as error:
            lines.append(f"This host's member cannot be used: {error}")
    if member is None:
        found = HostSources(machine, next(iter(restore_source.own_drives(machine).values()), ""))
        return [*found.describe(), *lines], recovery_advice.without_etcd(Outage(members))
    found = HostSources(machine, member.export.cluster)
    seen = Outage(members, has_member=True, is_member_outdated=bool(found.newer_than(member)))
    return [*found.describe(member), *lines], recovery_advice.without_etcd(seen)


async def _with_etcd(
    machine: Machine, session: Session, members: Members
) -> tuple[list[str], Advice]:
    store, keys = session.store, session.keys
    # The copies and the nodes come first, so that a delay can only make etcd look newer.
    found = HostSources(machine, session.config.cluster)
    witnesses = await ask_witnesses(machine, session)
    etcd = await sources.of_etcd(store, keys, "etcd")
    current = etcd.map
    reports = await session.reports(current)
    running = _running_elsewhere(etcd, reports, dict(witnesses.elsewhere))
    waiting = await admission.diverged(store, keys)
    diverged = {one.host: one.timeline for one in waiting}
    elsewhere = drives_elsewhere(machine, current)
    for drive in elsewhere:
        if verdict_on(drive, current) is Verdict.DIVERGED:
            diverged[machine.name()] = id_of(drive.past.chain)
    alive = {node.id for node in await hold.running_nodes(store, keys)}
    # Nodes that answer count too: their leases may have ended while etcd was away.
    alive |= {n for n in witnesses.agreeing if n in reports and reports[n].answers}
    awaited = hold.awaited(current, alive, is_late=True)
    absent = [node for node, report in reports.items() if not report.answers]
    is_settled = not (running or diverged or current.awaits_saved_maps)
    doubtful = await doubtful_disks(session.catalog)
    seen = Situation(
        members,
        current.timeline,
        ["", *(timeline.id for timeline in current.chain)][:-1],
        running,
        diverged,
        can_serve=len(hosts_of(etcd.export, alive)) >= len(diverged)
        and not any(one.node in awaited for one in waiting),
        is_rolled_back=is_settled and bool(witnesses.ahead) and not elsewhere,
        is_outdated=bool(found.newer_than(etcd)),
        is_open=current.awaits_saved_maps,
        absent=hosts_of(etcd.export, absent),
        newer=await sources.newer_copies(store, keys, current),
        needs_adoption=bool(doubtful) or await hold.awaits_adoption(store, keys),
        is_held=current.restore is not None,
        strangers=await _strangers(session, members, current),
    )
    lines = [*found.describe(etcd), *describe_unheard(etcd.export, witnesses.silent)]
    return lines, recovery_advice.with_etcd(seen)


async def _strangers(session: Session, members: Members, current: ClusterMap) -> list[str]:
    """See `Situation.strangers`."""
    if not (lost := [host for host in members.others if host not in members.sources]):
        return []
    # The addresses prove nothing: a witness has no node, and nodes may use another network.
    if not await _has_removed_a_host(session, current):
        return []
    known = {endpoint(n.address).rpartition(":")[0].strip("[]") for n in current.nodes.values()}
    known.update(host for member in await session.store.members() for host in member.hosts)
    return [host for host in lost if host not in known]


async def _has_removed_a_host(session: Session, current: ClusterMap) -> bool:
    """Return whether the last node of some host was removed since the last recovery."""
    store, keys = session.store, session.keys
    fencing, config = await store.get(keys.fencing), await store.get(keys.config)
    if fencing is None or config is None:
        return False
    # Each recovery writes `fencing`. An import goes on after that, and creates `config` last.
    recovered_at = max(fencing.mod_revision, config.create_revision)
    found, _ = await store.list(keys.wishes)
    wishes = [NodeWish.decode(kv.value) for kv in found if kv.mod_revision > recovered_at]
    removed = {wish.id for wish in wishes if wish.removed} - current.nodes.keys()
    host_of = {place.id: place.host for place in await session.catalog.places.all() if place.host}
    remaining = {host_of[node] for node in current.nodes if node in host_of}
    return any(host_of.get(node) not in remaining for node in removed)


def _running_elsewhere(
    etcd: Copy, reports: Mapping[int, NodeReport], elsewhere: Mapping[int, str]
) -> dict[str, str]:
    """Return host -> timeline, for the nodes that serve another side."""
    timelines = {}
    for node, report in reports.items():
        (host,) = hosts_of(etcd.export, [node])
        if REVOKED in (report.problem or ""):
            timelines[host] = UNKNOWN
        elif node in elsewhere:
            timelines[host] = elsewhere[node]
    return timelines
