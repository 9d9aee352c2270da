"""What the commands that change a host need to know about its cluster."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

from sheepfs.admin.backup.schedules.status import services as scheduler_hosts
from sheepfs.admin.base.session import Address, Session, Where
from sheepfs.admin.health.alerts.status import service_hosts
from sheepfs.admin.nodes.drive_states import Drive
from sheepfs.admin.nodes.drives import drives_with
from sheepfs.admin.nodes.host_states import Host, metadata_hosts
from sheepfs.admin.nodes.nodes import all_wishes
from sheepfs.core.clustermap import NodeState
from sheepfs.metadata.etcd_errors import DeniedError
from sheepfs.recovery.hold import running_nodes
from sheephost.machine.machine import Machine
from sheephost.system import host_etcd
from sheephost.system.enrollment import host_name
from sheephost.system.host_plan import own_address

ALERTS, SCHEDULER = "sheepfs-alerts.service", "sheepfs-scheduler.service"


class KnownCluster(NamedTuple):
    """A cluster, as a host that joins it finds it.

    Attributes:
        removed: the nodes that have left for good.
        absent: the drives that a host of this name had, and whose nodes are down.
        has_running_node: a node on a host of this name is up.
        services: the units of the optional services that run on any host.
        is_restoring: its metadata was restored, and that is not released yet.
    """

    id: str
    removed: Collection[int] = ()
    absent: Sequence[Drive] = ()
    has_running_node: bool = False
    services: Sequence[str] = ()
    is_restoring: bool = False


async def look_at_cluster(machine: Machine, where: Where) -> KnownCluster:
    """Read these facts from etcd, which a join token may do. Raises SheepError."""
    async with machine.open_client(where) as client:
        session = client.session
        found = await session.cluster_map()
        drives = (await drives_with(session, found, {})).values()
        own = [drive for drive in drives if drive.host == machine.name()]
        absent = [drive for drive in own if found.nodes[drive.node].state is NodeState.DOWN]
        if found.awaits_saved_maps:
            alive = {node.id for node in await running_nodes(session.store, session.keys)}
            absent = [drive for drive in own if drive.node not in alive]
        running = {ALERTS: await service_hosts(client), SCHEDULER: await scheduler_hosts(client)}
        services = [unit for unit, hosts in running.items() if hosts]
        if found.restore:
            services = await _used_services(session)
        removed = await removed_nodes(session)
        return KnownCluster(
            session.config.cluster, removed, absent, own != absent, services, bool(found.restore)
        )


async def _used_services(session: Session) -> list[str]:
    """Return the services that have work. After a restore, none of them may have started yet."""
    units = []
    for unit, prefix in (ALERTS, session.keys.alert_receivers), (SCHEDULER, session.keys.schedules):
        with suppress(DeniedError):  # A host without storage may not list the receivers.
            found, _ = await session.store.list(prefix)
            units += [unit] if found else []
    return units


async def removed_nodes(session: Session) -> set[int]:
    """Return the nodes that an operator has removed, and that no placement group needs."""
    removed = {wish.id for wish in await all_wishes(session) if wish.removed}
    return removed - (await session.cluster_map()).nodes.keys()


async def with_current_members(machine: Machine, where: Where) -> Address:
    """Return where etcd is now. Raises SheepError.

    A host's settings name a replaced member until the daily upkeep. A command that went by them
    would never ask the new member, and so would count it as dead.
    """
    if not host_etcd.is_set_up_by_sheepctl(where):
        return Address(where.etcd, where.cluster)  # The operator has set up this etcd.
    async with machine.open_session(where) as session:
        members = await session.store.members()
    hosts: Sequence[str] = host_etcd.hosts_in(where)
    # If no member has a known address, the endpoints are aliases, which may be the only way in.
    if any(host in member.hosts for member in members for host in hosts):
        hosts = metadata_hosts(hosts, members)
    return host_etcd.on_hosts(where, hosts)


def is_here(machine: Machine, host: Host) -> bool:
    """Return whether the cluster knows a host by an address that this one has."""
    return bool(host.address and own_address(machine, [host.address]))


def this_host(machine: Machine, hosts: Sequence[Host]) -> Host:
    """Return which of these hosts this one is, by address or else by name; or a blank entry."""
    here = [host for host in hosts if is_here(machine, host)]
    named = [host for host in hosts if host.name == host_name(machine)]
    return next(iter(here + named), Host(host_name(machine), ""))
