"""Checks of what etcd needs from its hosts: room, a drive that syncs in time, and enough of them.

The room is known only for a host that has a running node, which reports it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from sheepfs.api.analysis.hosts import Host, is_at
from sheepfs.api.checks.facts import Facts
from sheepfs.api.checks.finding import Finding, finding
from sheepfs.api.checks.resources import scarcity
from sheepfs.core.clustermap import endpoint
from sheepfs.core.node_status import Reports
from sheepfs.core.room import Room
from sheepfs.metadata.etcd_identity import FAST_SYNC_S, EtcdMember
from sheepfs.units import format_size

WORKING_ROOM_BYTES = 256 << 20
"""Four files of etcd's log, which it allocates whole. It also needs room to copy its database."""
LOW_SHARE, ENOUGH_BYTES = 0.05, 2 << 30
"""The warning comes earlier: when less than both of these is free."""
SLOW_SYNCS, SLOW_SHARE = 8, 0.1
"""A drive is slow if at least so many syncs were, and such a share of all."""


def check_etcd_hosts(facts: Facts) -> Iterator[Finding]:
    """Warn before a host fails etcd. A member that is down counts too: this may be the cause."""
    for member in facts.members:
        name, room = member.name, _room(member, facts.answers)
        if room and (
            _lacks_room(member, room) or room.free < min(LOW_SHARE * room.total, ENOUGH_BYTES)
        ):
            text = (
                f"{name} is running out of room below etcd ({format_size(room.free)} of"
                f" {format_size(room.total)} free), and etcd crashes without it"
            )
            remedy = (
                f"free space on that file system of {name}: see `df -h /var/lib/etcd`, and `df -i`"
                " for inodes"
            )
            yield finding(
                "etcd-host-full", name, text, remedy, amounts=scarcity(room.free, room.total)
            )
        if slowness := _slowness(member, facts.answers):
            text = f"the drive below etcd on {name} is slow: {slowness}"
            remedy = "keep other writers off that drive, or move /var/lib/etcd to an SSD"
            yield finding("etcd-slow", name, text, remedy)
    hosts = {report.host for report in facts.answers.values()}
    if len(facts.members) == 1 and facts.planned_members < 3 <= len(hosts):
        text = (
            f"{len(hosts)} hosts depend on etcd's only member, on {facts.members[0].name}: while"
            " that host is down, no VM can start, and writes to its nodes wait"
        )
        yield finding("etcd-not-replicated", "", text)


def stop_obstacles(
    members: Sequence[EtcdMember], reports: Reports, host: Host | None = None
) -> list[str]:
    """Say why etcd's majority would depend on a weak member. Without `host`, only nodes stop."""
    usable = [member for member in members if member.is_usable]
    left = [member for member in usable if not (host and is_at(member, host))]
    spare = len(left) - (len(members) // 2 + 1)
    weak: dict[str, str] = {}
    # If etcd is slow with this host too, the stop makes nothing worse. A refusal would never end.
    if 2 * sum(not _slowness(member, reports) for member in usable) > len(members):
        weak |= {m.name: "a slow drive" for m in left if _slowness(m, reports)}
    weak |= {m.name: "no room" for m in left if _lacks_room(m, _room(m, reports))}
    if not 0 <= spare < len(weak):
        return []
    return [
        f"{name} has {what} below etcd, which could not do without that member"
        for name, what in weak.items()
    ]


def _room(member: EtcdMember, reports: Reports) -> Room | None:
    for report in reports.values():
        if report.system_total and report.system_free is not None:
            address = endpoint(report.address).rpartition(":")[0].strip("[]")
            if is_at(member, Host(report.host, address)):
                return Room(report.system_total, report.system_free)
    return None


def _lacks_room(member: EtcdMember, room: Room | None) -> bool:
    return room is not None and room.free < WORKING_ROOM_BYTES + member.size_bytes


def _slowness(member: EtcdMember, reports: Reports) -> str:
    """Describe the syncs since the leader's earlier reading; empty unless they were slow."""
    readings = (each.etcd_syncs.get(host) for each in reports.values() for host in member.hosts)
    if not (reading := next(filter(None, readings), None)):
        return ""
    syncs_before, fast_before = reading
    syncs, fast = member.syncs - syncs_before, member.fast_syncs - fast_before
    if not 0 <= fast <= syncs:  # The member has restarted since that reading.
        syncs, fast = member.syncs, member.fast_syncs
    if syncs - fast < max(SLOW_SYNCS, SLOW_SHARE * syncs):
        return ""
    return f"{syncs - fast} of its last {syncs} syncs took over {FAST_SYNC_S * 1000:.0f} ms"
