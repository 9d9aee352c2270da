"""Checks of what etcd needs from its hosts: room, a drive that syncs in time, and enough of them.

The room is known only for a host that has a running node, which reports it.
"""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.health.checks.resources import scarcity
from sheepfs.admin.nodes.etcd_health import lacks_room, room_below, slow_syncs
from sheepfs.runtime.units import format_size

LOW_SHARE, ENOUGH_BYTES = 0.05, 2 << 30
"""The warning comes earlier: when less than both of these is free."""


def check_etcd_hosts(facts: Facts) -> Iterator[Finding]:
    """Warn before a host fails etcd. A member that is down counts too: this may be the cause."""
    for member in facts.members:
        name, room = member.name, room_below(member, facts.answers)
        if room and (
            lacks_room(member, room) or room.free < min(LOW_SHARE * room.total, ENOUGH_BYTES)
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
        if slowness := slow_syncs(member, facts.answers):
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
