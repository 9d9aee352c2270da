"""The commands of `sheepctl host`."""

from __future__ import annotations

from argparse import Namespace
from collections import defaultdict
from collections.abc import Mapping, Sequence

from sheepctl.output import answer, print_json, print_table
from sheepctl.setup.enrollment import keep_renewed, refuse_expired
from sheepctl.setup.host_disks import add_disk, refuse_other_cluster
from sheepctl.setup.host_etcd import endpoints
from sheepctl.setup.host_plan import change_settings, check_host
from sheepfs.api.analysis.hosts import Host, etcd_without, hosts_of, metadata_hosts
from sheepfs.api.analysis.node_groups import Stopping
from sheepfs.api.analysis.shortages import etcd_alarms
from sheepfs.api.nodes import check_stop, say_without, wish
from sheepfs.api.session import Answers, Session, open_session
from sheepfs.api.units import format_duration, parse_duration
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import UsageError
from sheepfs.core.records import NodeWish
from sheepfs.identity.roles import Role
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.metadata.store import parse_endpoints
from sheepfs.net.transport import TCP

LONGEST_MAINTENANCE_S = 30 * 86400.0


async def host_list(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        hosts = await all_hosts(session)
    if arguments.names:
        print("\n".join(host.name for host in hosts))
    elif arguments.json:
        print_json([host._asdict() for host in hosts])
    else:
        print_table(
            ("HOST", "ADDRESS", "NODES", "METADATA", ">DISKS OPEN", ""),
            (
                (
                    *(host.name, host.address, " ".join(map(str, host.nodes)) or "-"),
                    *("yes" if host.keeps_metadata else "-", len(host.disks)),
                    f"in maintenance, for {format_duration(host.maintenance_s)} at most"
                    if host.maintenance_s
                    else "",
                )
                for host in hosts
            ),
        )
    return 0


async def host_ok_to_stop(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        host = await known_host(session, arguments.host)
        after, problems = await _judge(session, host, wait=arguments.wait)
    content = {"host": host.name, "ok": not problems, "problems": problems}
    answer(arguments, content, *_verdict(host, after, problems))
    return 1 if problems else 0


async def host_maintenance(arguments: Namespace) -> int:
    expected_s = 0.0 if arguments.end else parse_duration(arguments.length, "--for")
    if not (arguments.end or 0 < expected_s <= LONGEST_MAINTENANCE_S):
        raise UsageError(f"--for {arguments.length}: use a time of up to 30d")
    async with open_session(arguments) as session:
        host = await known_host(session, arguments.host)
        await maintain(session, host, expected_s)
        content = {"host": host.name, "maintenance_s": expected_s}
        if arguments.end:
            return answer(arguments, content, f"{host.name} is no longer in maintenance")
        after, problems = await _judge(session, host, wait=arguments.wait)
    lines = _verdict(host, after, problems)
    if host.nodes:
        length = format_duration(expected_s)
        lines.append(f"its data is not copied elsewhere until it has been away for {length}")
    answer(arguments, {**content, "ok": not problems, "problems": problems}, *lines)
    return 1 if problems else 0


async def maintain(session: Session, host: Host, expected_s: float) -> None:
    """Let a host be down for `expected_s` before it is given up; 0: the usual timeout."""
    nodes = (await session.cluster_map()).nodes
    for node in host.nodes:
        run = nodes[node].incarnation if expected_s else 0
        await wish(session, node, maintenance_s=expected_s, maintenance_of=run)


async def known_host(session: Session, name: str) -> Host:
    """Return a host by its name or address. Raises UsageError: there is none."""
    hosts = await all_hosts(session)
    for host in hosts:
        if name in (host.name, host.address):
            return host
    raise UsageError(f"there is no host {name}; there are {', '.join(one.name for one in hosts)}")


async def _judge(session: Session, host: Host, *, wait: bool) -> tuple[Stopping, list[str]]:
    """Return what happens to groups if a host stops now, and why it must not."""
    after = await check_stop(session, host.nodes, wait=wait)
    return after, what_needs(host, after, await session.store.members())


def _verdict(host: Host, after: Stopping, problems: Sequence[str]) -> list[str]:
    """Say whether a host may be switched off now."""
    if problems:
        return [f"no: {problem}" for problem in problems]
    line = f"yes: all goes on without {host.name}"
    if after.single:
        line += f"; {after.single} groups have one copy until then, so stop nothing else"
    return [line]


def what_needs(host: Host, after: Stopping, members: Sequence[EtcdMember]) -> list[str]:
    """Describe what would stop working without a host."""
    problems = [etcd_without(members, host), *(etcd_alarms(members) if host.nodes else ())]
    if after.stopped:
        problems.append(say_without(after))
    if host.disks:
        problems.append(f"programs there have {', '.join(host.disks)} open: move or stop them")
    return list(filter(None, problems))


async def host_add_disk(arguments: Namespace) -> int:
    if TCP.identity is not None and TCP.identity.me.role is not Role.NODE:
        raise UsageError(
            "this host joined to keep no data: `sheepctl leave`, then join with the line of"
            " `sheepctl cluster token` and --disk"
        )
    check_host(needs_etcd=False)
    refuse_other_cluster(arguments.etcd, arguments.cluster)
    # A daemon that finds no cluster would make one.
    async with open_session(arguments):
        pass
    add_disk(arguments.disk, dry_run=arguments.dry_run)
    if not arguments.dry_run:
        print("The disk is in the cluster, and gets its share of the data: sheepctl node list")
    return 0


async def host_upkeep(arguments: Namespace) -> int:
    if TCP.identity is not None:
        refuse_expired(TCP.identity.directory)
    given = parse_endpoints(arguments.etcd)
    known, port = [endpoint.host.strip("[]") for endpoint in given], given[0].port
    async with open_session(arguments) as session:
        members = await session.store.members()
        # Endpoints that `sheepctl join` did not write are the operator's: leave them alone.
        is_ours = arguments.etcd == endpoints(known, port)
        hosts = metadata_hosts(known, members) if is_ours else known
        has_moved = hosts is not known
        if has_moved:
            change_settings({"SHEEPFS_ETCD": endpoints(hosts, port)})
        is_renewed = False
        if TCP.identity is not None:
            is_renewed = await keep_renewed(session, TCP.identity, now=arguments.renew)
    return answer(
        arguments,
        {"renewed": is_renewed, "metadata": hosts},
        "this host's certificate is renewed" if is_renewed else "no certificate needs renewal",
        *([f"metadata is on {', '.join(hosts)} now"] if has_moved else []),
    )


async def all_hosts(session: Session) -> list[Host]:
    """Return all hosts, with what runs there."""
    cluster_map = await session.cluster_map()
    return await hosts_with(session, cluster_map, await session.statuses(cluster_map))


async def hosts_with(
    session: Session,
    cluster_map: ClusterMap,
    statuses: Answers,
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
        used[lock.owner.partition(":")[0]].append(names.get(vdi, f"VDI {vdi}"))
    wishes = await session.catalog.records.read_all(
        session.keys.wishes, lambda kv: NodeWish.decode(kv.value)
    )
    return hosts_of(cluster_map, statuses, await session.store.members(), used, wishes)
