"""Operations on hosts: list, check before a stop, maintenance."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.finding import lines
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.text import printable
from sheepfs.admin.nodes import etcd_health
from sheepfs.admin.nodes.drives import drives_with
from sheepfs.admin.nodes.host_states import Host, etcd_without, hosts_of, with_state
from sheepfs.admin.nodes.lost_mounts import find_lost_mounts
from sheepfs.admin.nodes.node_groups import Stopping
from sheepfs.admin.nodes.nodes import (
    NodeNotFoundError,
    StopCheck,
    all_wishes,
    check_stop,
    say_without,
    wish,
)
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import UsageError
from sheepfs.core.node_status import Statuses, reports_of
from sheepfs.metadata.etcd_identity import EtcdMember

LONGEST_MAINTENANCE_S = 30 * 86400.0


@with_session
async def all_hosts(session: Session) -> list[Host]:
    """Return all hosts, with what runs there."""
    cluster_map = await session.cluster_map()
    return await hosts_with(session, cluster_map, await session.reports(cluster_map))


@with_session
async def hosts_with(
    session: Session,
    cluster_map: ClusterMap,
    statuses: Statuses,
    names: Mapping[int, str] | None = None,
) -> list[Host]:
    """Like `all_hosts`, from a map and statuses that were already fetched.

    Args:
        names: VDI id -> name, if already known; reading them can be slow.
    """
    if names is None:
        names = {record.id: name for name, record, _ in await session.catalog.vdis.all()}
    used: dict[str, list[str]] = defaultdict(list)
    for vdi, lock in (await session.catalog.vdis.locks()).items():
        used[lock.owner.partition(":")[0]].append(names.get(vdi, f"disk {vdi}"))
    lost = await find_lost_mounts(session, cluster_map, statuses)
    for mount in lost:
        used[mount.host] += mount.disks
    wishes, members = await all_wishes(session), await session.store.members()
    drives = await drives_with(session, cluster_map, statuses)
    hosts = hosts_of(cluster_map, statuses, members, used, wishes, drives)
    return [with_state(host, drives, members, lost) for host in hosts]


@with_session
async def known_host(session: Session, name: str) -> Host:
    """Return a host by its name or address. Raises UsageError: there is none."""
    hosts = await all_hosts(session)
    for host in hosts:
        if name in (host.name, host.address):
            return host
    known = ", ".join(one.name for one in hosts)
    raise NodeNotFoundError(printable(f"there is no host {name[:255]}; there are {known}"))


@with_session
async def ok_to_stop(session: Session, host: Host, *, wait: bool = False) -> StopCheck:
    """Check whether a host may be switched off now.

    Args:
        wait: first wait for the resyncs that could change the answer.
    """
    after = await check_stop(session, host.nodes, wait=wait)
    reports = await session.reports(await session.cluster_map())
    problems = what_needs(host, after, await session.store.members(), reports)
    return StopCheck(host.nodes, after, tuple(problems))


def what_needs(
    host: Host, after: Stopping, members: Sequence[EtcdMember], statuses: Statuses | None = None
) -> list[str]:
    """Describe what would stop working without a host. `statuses` tell the room below etcd."""
    problems = [
        etcd_without(members, host),
        *(lines(etcd_health.alarms(members)) if host.nodes else ()),
    ]
    if host.nodes or host.keeps_metadata:
        problems += etcd_health.stop_obstacles(members, reports_of(statuses or {}), host)
    problems += after.obstacles
    if after.stopped:
        problems.append(say_without(after))
    if served := [disk for disk in host.disks if disk not in host.lost_disks]:
        problems.append(f"programs there have {', '.join(served)} open: move or stop them")
    if host.lost_disks:
        problems.append(
            f"its mount has vanished with {', '.join(host.lost_disks)} open: start the mount, or"
            f" if the host is dead for good, run `sheepctl host remove {host.name}`"
        )
    return list(filter(None, problems))


@with_session
async def maintain(session: Session, host: Host, expected_s: float) -> None:
    """Let a host be down for `expected_s` before it is given up; 0: the usual timeout.

    Raises:
        UsageError: the time is negative, or longer than 30 days.
    """
    if not 0 <= expected_s <= LONGEST_MAINTENANCE_S:
        raise UsageError("maintenance lasts up to 30d")
    nodes = (await session.cluster_map()).nodes
    for node in host.nodes:
        run = nodes[node].incarnation if expected_s else 0
        await wish(session, node, maintenance_s=expected_s, maintenance_of=run)
