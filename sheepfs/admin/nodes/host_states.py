"""What runs on each host of a cluster, and what depends on it. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from sheepfs.admin.nodes.drive_states import DRAINING, FAILED, MAINTENANCE, OK, Drive
from sheepfs.admin.nodes.lost_mounts import LostMount
from sheepfs.core.clustermap import ClusterMap, endpoint
from sheepfs.core.node_status import NOT_ASKED, NodeReport, Statuses
from sheepfs.core.records import NodeWish
from sheepfs.metadata.etcd_identity import EtcdMember


class Host(NamedTuple):
    """One host.

    Attributes:
        address: of its storage daemons, or else of its etcd; empty: it has neither.
        keeps_metadata: whether it has a member of etcd.
        disks: VDIs and snapshots that programs have open there.
        maintenance_s: how long its nodes may be down before they are given up, if set.
        state: `up`, `degraded` (it has problems), `down` (nothing there answers) or `maintenance`.
        problems: what is wrong there.
        lost_disks: those of `disks` whose mount has vanished.
        system_total, system_free: bytes of its file system below etcd; None if no node tells.
    """

    name: str
    address: str
    nodes: tuple[int, ...] = ()
    keeps_metadata: bool = False
    disks: tuple[str, ...] = ()
    maintenance_s: float = 0.0
    state: str = "up"
    problems: tuple[str, ...] = ()
    lost_disks: tuple[str, ...] = ()
    system_total: int | None = None
    system_free: int | None = None


def hosts_of(
    cluster_map: ClusterMap,
    statuses: Statuses,
    members: Iterable[EtcdMember],
    used: Mapping[str, Iterable[str]],
    wishes: Iterable[NodeWish] = (),
    drives: Mapping[int, Drive] | None = None,
) -> list[Host]:
    """Group nodes, etcd members and open disks by host, matching addresses and names.

    Args:
        used: name of a host -> disks that are open there.
        drives: by node; they name the hosts of nodes that are down.
    """
    expected = {wish.id: wish for wish in wishes}
    found: dict[str, Host] = {}
    for node in sorted(cluster_map.nodes.values(), key=lambda node: node.id):
        report = NodeReport.decode(statuses.get(node.id, NOT_ASKED))
        address = endpoint(node.address).rpartition(":")[0].strip("[]")
        # A silent node reports no host name; its zone is usually that name.
        name = report.host or node.zone
        host = found.get(address) or Host(drives[node.id].host if drives else name, address)
        maintenance_s = expected.get(node.id, NodeWish(node.id)).may_be_down_s(node.incarnation)
        found[address] = host._replace(
            nodes=(*host.nodes, node.id), maintenance_s=max(host.maintenance_s, maintenance_s)
        )
    called = {_short(host.name): address for address, host in found.items()}
    for member in members:
        # A host may have one address for its data and another one for etcd.
        there = {*member.hosts, called.get(member.name, "")} & set(found)
        (address, *_) = *there, *member.hosts, member.name
        host = found.get(address) or Host(member.name, address)
        found[address] = host._replace(keeps_metadata=True)
    by_name = {host.name: address for address, host in found.items()}
    for name, disks in used.items():
        address = by_name.get(name, name)
        host = found.get(address) or Host(name, "")
        found[address] = host._replace(disks=tuple(sorted(disks)))
    return sorted(found.values())


def with_state(
    host: Host,
    drives: Mapping[int, Drive],
    members: Iterable[EtcdMember],
    lost_mounts: Iterable[LostMount],
) -> Host:
    """Fill in how a host is doing, given the drives, etcd members and lost mounts of all hosts."""
    own = [drives[node] for node in host.nodes]
    etcd = [member.answers for member in members if member.is_asked and is_at(member, host)]
    mounts = [mount for mount in lost_mounts if mount.host == host.name]
    lost_disks = tuple(disk for mount in mounts for disk in mount.disks)
    problems = [_drive_problem(d) for d in own if d.state not in (OK, DRAINING)]
    problems += [] if all(etcd) else ["etcd does not answer"]
    problems += [f"the mount {mount.path} has vanished" for mount in mounts]
    has_live_mount = len(host.disks) > len(lost_disks)
    is_alive = any(etcd) or has_live_mount or any(drive.total is not None for drive in own)
    state = "up" if not problems else "degraded" if is_alive else "down"
    # A host that stays away for longer than announced counts as down.
    if host.maintenance_s and (state != "down" or any(d.state == MAINTENANCE for d in own)):
        state = MAINTENANCE
    if told := next((drive for drive in own if drive.system_total), None):
        host = host._replace(system_total=told.system_total, system_free=told.system_free)
    return host._replace(state=state, problems=tuple(problems), lost_disks=lost_disks)


def _drive_problem(drive: Drive) -> str:
    if drive.state == FAILED:
        return f"the drive of node {drive.node} has failed"
    return f"node {drive.node} is {'down' if drive.state == MAINTENANCE else drive.state}"


def metadata_hosts(known: Sequence[str], members: Iterable[EtcdMember]) -> Sequence[str]:
    """Return the etcd hosts to use from now on: `known`, unless others took over.

    Fewer members than known hosts means that some have yet to join or be replaced.
    """
    hosts = sorted({member.hosts[0] for member in members if member.hosts})
    # Clusters start with an odd number; there is one extra while a host replaces another.
    is_complete = len(hosts) >= len(known) or len(known) % 2 == 0
    return hosts if is_complete and hosts and set(hosts) != set(known) else known


def is_at(member: EtcdMember, host: Host) -> bool:
    """Return whether a member of etcd is on a host."""
    return bool({host.address, host.name, _short(host.name)} & {*member.hosts, member.name})


def _short(name: str) -> str:
    """Return a host's name without its domain, as etcd knows it."""
    return name.partition(".")[0]


def etcd_without(members: Sequence[EtcdMember], host: Host) -> str:
    """Return a warning if etcd would lose its quorum without a host, else an empty string."""
    needed = len(members) // 2 + 1
    left = [member for member in members if member.is_usable and not is_at(member, host)]
    if len(left) >= needed:
        return ""
    return (
        f"etcd would have {len(left)} of {len(members)} members, and needs {needed}: nothing could"
        " be attached or changed"
    )
