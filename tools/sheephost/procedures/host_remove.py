"""`sheepctl host remove`: the cluster gives up a host that is dead.

Always holds:
- Nothing is changed while the host serves data, runs etcd or holds a disk, or if it has data that
  other hosts lack.
- The host's member of etcd goes last. Until then the cluster knows the host's address, so the
  command can resume, and print the line for the host's successor.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Address, Session, Where
from sheepfs.admin.nodes.host_states import Host, is_at
from sheepfs.admin.nodes.hosts import all_hosts
from sheepfs.admin.nodes.nodes import NodeNotFoundError, remove
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import HeldElsewhereError, TerminalError, UsageError, VdiNotFoundError
from sheepfs.core.quoting import excerpt
from sheepfs.identity.roles import Role
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.metadata.store import parse_endpoints
from sheepfs.runtime.feedback import note
from sheephost.drives.node_work import forget_nodes
from sheephost.machine.machine import Machine
from sheephost.plan.cluster_view import ClusterView
from sheephost.plan.guard import approve, execute, recording_if_possible
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import forget, record_on
from sheephost.system.enrollment import certificates_of, revoke_host
from sheephost.system.host_etcd import HostEtcd, Ports, hosts_in
from sheephost.system.invitations import make_token
from sheephost.system.known_cluster import with_current_members


class Remains(NamedTuple):
    """What a cluster still has of a host.

    Attributes:
        disks: id -> name, of the disks that the host held last.
        member: the host's member of etcd.
        survivors: the addresses of the members that answer.
    """

    host: Host
    disks: Mapping[int, str]
    has_certificate: bool
    member: EtcdMember | None
    survivors: Sequence[str]


class Removed(NamedTuple):
    """How another host can take the place of the removed one.

    Attributes:
        token: with which it joins; empty if there is no place to take, or no token can be made.
        replaces: the address whose place among etcd's hosts is free; empty if there is none.
    """

    token: str = ""
    replaces: str = ""


async def host_remove(machine: Machine, operator: Operator, where: Where, name: str) -> Removed:
    """Give up the dead host with this name or address. Raises SheepError."""
    if machine.role not in (None, Role.NODE, Role.ADMIN):
        raise UsageError("this host's certificate does not allow that: use a host that stores data")
    where = await with_current_members(machine, where)
    async with machine.open_client(where) as client:
        session = client.session
        try:
            remains = await _find(machine, session, name)
        except NodeNotFoundError:
            # An earlier run may have been interrupted after its last step.
            is_ending = name and not operator.is_dry_run
            if not (is_ending and await forget(session, host=name, subjects=[name])):
                raise
            operator.tell(f"{name} is removed.")
            return Removed()
        host, member = remains.host, remains.member
        planner = partial(_plan, machine, client, where, name, operator.accepts_loss)
        (plan,) = await approve(operator, planner)
        record = record_on(machine.name(), "host remove", [host.name], subject=host.name)
        async with recording_if_possible(machine, operator, where, record):
            await execute(operator, plan)
            if operator.is_dry_run:
                return Removed()
            await forget_nodes(session, host.nodes, host.name)
        can_invite = machine.identity and await session.store.get(session.keys.authority)
    operator.tell(f"{host.name} is removed. Its VMs can start on other hosts.")
    if not (can_invite and (host.nodes or member)):
        return Removed()
    # After `metadata recover` the host has no member, but still has its place among these.
    planned = set(hosts_in(where))
    addresses = [*(member.hosts if member else ()), *planned.intersection([host.address])]
    token = await make_token(machine, where.etcd, where.cluster, Role.NODE)
    return Removed(token, addresses[0] if addresses else "")


async def _plan(
    machine: Machine, client: Client, where: Address, name: str, accept_loss: bool
) -> Plan:
    remains = await _find(machine, client.session, name)
    await _check_dead(machine, client.session, remains)
    view = await ClusterView.read(client.session)
    return replace(
        await view.plan_removal(remains.host.nodes, remains.host, drains=False),
        steps=list(_steps(machine, client, where, remains, accept_loss)),
        warnings=list(_warnings(remains)),
        notes=[f"Node {node} used {view.drives[node].label}." for node in remains.host.nodes],
    )


async def _find(machine: Machine, session: Session, name: str) -> Remains:
    """Find a host by its name or address. Raises UsageError: the cluster has nothing of it."""
    hosts, members = await all_hosts(session), await session.store.members()
    listed = next((host for host in hosts if name and name in (host.name, host.address)), None)
    # A host that only ran VMs may be in no list, and still have disks or a certificate.
    host = listed or Host(name, "")
    # Disks and certificates are known by the host's name alone, so its addresses count as one host.
    namesakes = [each for each in hosts if each.name == host.name]
    host = host._replace(nodes=tuple(node for each in namesakes for node in each.nodes))
    disks = await _held_disks(session, host.name)
    has_certificate = bool(await certificates_of(machine, session, host.name))
    if not (listed or disks or has_certificate):
        raise NodeNotFoundError(
            f"there is no host {excerpt(name)}, or it is removed already: see `sheepctl host list`"
        )
    member = next((each for each in members if each.name and is_at(each, host)), None)
    survivors = [each.hosts[0] for each in members if each.answers and each.hosts]
    return Remains(host, disks, has_certificate, member, survivors)


async def _held_disks(session: Session, host: str) -> dict[int, str]:
    disks = {}
    for vdi, holder in (await session.catalog.holders.all()).records.items():
        if holder.client and holder.owner.partition(":")[0] == host:
            with suppress(VdiNotFoundError):
                name, record, _ = await session.catalog.vdis.find(vdi)
                if await session.catalog.claims.holder(record) == holder.owner:
                    disks[vdi] = name
    return disks


async def _check_dead(machine: Machine, session: Session, remains: Remains) -> None:
    """Raise SheepError unless the host is dead."""
    host, found = remains.host, await session.cluster_map()
    if host.name == machine.name():
        raise UsageError(f"{host.name} is this host: `sheepctl leave` takes it out of the cluster")
    signs = [f"node {n} is up" for n in host.nodes if found.nodes[n].state is not NodeState.DOWN]
    if remains.member and remains.member.answers:
        signs.append("its etcd answers")
    locks, claims = await session.catalog.vdis.locks(), session.catalog.claims
    for vdi, name in remains.disks.items():
        if vdi in locks or await claims.is_written_without_lock(vdi):
            signs.append(f"it holds {name}")
            break
    if signs:
        raise TerminalError(
            f"{host.name} is not dead: {', '.join(signs)}. To take out a host that runs, use"
            " `sheepctl leave` there. If it has only just died, try again in half a minute"
        )


def _warnings(remains: Remains) -> Iterator[str]:
    host = remains.host
    yield f"{host.name} will be removed from the cluster for good."
    if host.state == "maintenance":
        yield "It is in maintenance, so somebody expects it back."
    if host.nodes:
        yield (
            "The cluster will never use the data on its drives again. If the drives are intact,"
            " you can instead reinstall the host, and join with them."
        )
    if remains.disks:
        yield f"It loses its hold on {', '.join(sorted(remains.disks.values()))}."


def _steps(
    machine: Machine, client: Client, where: Address, remains: Remains, accept_loss: bool
) -> Iterator[Step]:
    session, host, member = client.session, remains.host, remains.member
    if remains.disks:
        yield Step("unlock its disks", partial(_unlock, client, host.name))
    if remains.has_certificate:
        yield Step("revoke its certificate", partial(revoke_host, machine, session, host.name))
    for node in host.nodes:
        yield Step(f"remove node {node}", partial(remove, session, node, accept_loss=accept_loss))
    if member is None:
        return
    (first, *_) = parse_endpoints(where.etcd)
    is_secure = where.etcd.startswith("https:")
    if machine.identity is None or not is_secure or machine.missing_programs("etcdctl"):
        note(f"remove {member.name} from etcd yourself, with `etcdctl member remove`")
        return
    etcd = HostEtcd(machine, "", machine.identity.directory, Ports(first.port))
    drop = partial(etcd.remove_dead, remains.survivors, member.hosts)
    yield Step("remove its member of etcd", drop)


async def _unlock(client: Client, host: str) -> None:
    async with client.connect() as cluster:
        # Read again: other hosts may have started these VMs while the question was open.
        for vdi in await _held_disks(client.session, host):
            with suppress(HeldElsewhereError, VdiNotFoundError):
                # `seen=0` spares a mount that has locked the disk since.
                await cluster.attachments.take_from_holder(vdi, seen=0)
