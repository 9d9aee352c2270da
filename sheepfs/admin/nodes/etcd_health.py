"""What keeps etcd from taking changes, or from doing without a host. Pure.

The checks of health report it, and so does the check before a host or a node stops.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.nodes.host_states import Host, is_at
from sheepfs.core.clustermap import endpoint
from sheepfs.core.node_status import Reports
from sheepfs.core.restore import STATUS
from sheepfs.core.room import Room
from sheepfs.metadata.etcd_identity import FAST_SYNC_S, EtcdMember, describe_difference
from sheepfs.metadata.store import MAKE_ROOM

WORKING_ROOM_BYTES = 256 << 20
"""Four files of etcd's log, which it allocates whole. It also needs room to copy its database."""
SLOW_SYNCS, SLOW_SHARE = 8, 0.1
"""A drive is slow if at least so many syncs were, and such a share of all."""


def refusals(reports: Reports) -> Iterator[Finding]:
    """Say so if any node has found etcd restored from older data."""
    if count := sum(report.refuses_etcd for report in reports.values()):
        text = (
            f"etcd was restored from older data, and is refused by {count} of {len(reports)} nodes."
            " If a node stops now, writes to it wait, and it cannot start again"
        )
        remedy = "before any `sheepctl metadata accept`, look for newer data: " + STATUS
        yield finding("etcd-restored", "", text, remedy)


def alarms(members: Sequence[EtcdMember]) -> Iterator[Finding]:
    """Describe the alarms of etcd, with which it takes no changes, and members that differ."""
    if odd := [member.name for member in members if member.differs]:
        others_agree = any(member.is_usable for member in members)
        yield finding("etcd-differs", "", describe_difference(odd, others_agree=others_agree))
    if is_full(members):
        text = (
            "etcd is out of space (alarm NOSPACE) and takes no changes, so writes stop if a node"
            " fails"
        )
        yield finding("etcd-full", "", text, MAKE_ROOM)
    for member in members:
        for alarm in sorted(set(member.alarms) - {"NOSPACE"}):
            text = f"etcd on {member.name} has the alarm {alarm} and takes no changes"
            remedy = "replace that member, then `etcdctl alarm disarm`"
            yield finding("etcd-alarm", member.name, text, remedy)


def is_full(members: Sequence[EtcdMember]) -> bool:
    """Return whether etcd is out of space."""
    return any("NOSPACE" in member.alarms for member in members)


def stop_obstacles(
    members: Sequence[EtcdMember], reports: Reports, host: Host | None = None
) -> list[str]:
    """Say why etcd's majority would depend on a weak member. Without `host`, only nodes stop."""
    usable = [member for member in members if member.is_usable]
    left = [member for member in usable if not (host and is_at(member, host))]
    spare = len(left) - (len(members) // 2 + 1)
    weak: dict[str, str] = {}
    # If etcd is slow with this host too, the stop makes nothing worse. A refusal would never end.
    if 2 * sum(not slow_syncs(member, reports) for member in usable) > len(members):
        weak |= {m.name: "a slow drive" for m in left if slow_syncs(m, reports)}
    weak |= {m.name: "no room" for m in left if lacks_room(m, room_below(m, reports))}
    if not 0 <= spare < len(weak):
        return []
    return [
        f"{name} has {what} below etcd, which could not do without that member"
        for name, what in weak.items()
    ]


def room_below(member: EtcdMember, reports: Reports) -> Room | None:
    """Return the room on the file system below a member, if a node on its host reports it."""
    for report in reports.values():
        if report.system_total and report.system_free is not None:
            address = endpoint(report.address).rpartition(":")[0].strip("[]")
            if is_at(member, Host(report.host, address)):
                return Room(report.system_total, report.system_free)
    return None


def lacks_room(member: EtcdMember, room: Room | None) -> bool:
    """Return whether a member is known to have less room than it needs to work."""
    return room is not None and room.free < WORKING_ROOM_BYTES + member.size_bytes


def slow_syncs(member: EtcdMember, reports: Reports) -> str:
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
