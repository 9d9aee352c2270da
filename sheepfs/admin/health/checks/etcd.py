"""Checks of etcd's members."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.health.checks.resources import FEW_FILES_LEFT, few_files, is_above, scarcity
from sheepfs.admin.nodes.etcd_health import alarms, is_full, refusals
from sheepfs.metadata.etcd_identity import RUNBOOK, EtcdMember
from sheepfs.metadata.store import MAKE_ROOM
from sheepfs.runtime.units import format_size

ETCD_NEARLY_FULL = 0.8
"""Share of its quota; the same as in docs/prometheus-rules.yml."""


def check_etcd(facts: Facts) -> Iterator[Finding]:
    """Say why etcd takes no changes, or soon may not."""
    yield from refusals({n: one for n, one in facts.reports.items() if n not in facts.elsewhere})
    yield from alarms(facts.members)
    yield from _quorum(facts)
    yield from shortages(facts.members)


def shortages(members: Sequence[EtcdMember]) -> Iterator[Finding]:
    """Name the members that are close to a limit."""
    for member in members:
        size, quota = member.size_bytes, member.quota_bytes
        if not is_full(members) and is_above(size, quota, ETCD_NEARLY_FULL):
            text = (
                f"etcd on {member.name} is nearly full ({format_size(size)} of its"
                f" quota of {format_size(quota)})"
            )
            yield finding(
                "etcd-nearly-full",
                member.name,
                text,
                MAKE_ROOM,
                amounts=scarcity(quota - size, quota),
            )
        if is_above(member.open_files, member.most_files, FEW_FILES_LEFT):
            told = few_files(f"etcd on {member.name}", member.open_files, member.most_files)
            yield finding(
                "etcd-few-descriptors",
                member.name,
                *told,
                amounts=scarcity(member.most_files - member.open_files, member.most_files),
            )


def _quorum(facts: Facts) -> Iterator[Finding]:
    """Warn if the next failure of a host could cost etcd its quorum."""
    count = len(facts.members)
    away = [member.name for member in facts.members if member.is_asked and not member.answers]
    for name in away:
        text = (
            f"etcd on {name} does not answer; {count - len(away)} of {count} members are left,"
            f" and it needs {count // 2 + 1}"
        )
        remedy = (
            f"if {name} is up, `journalctl -u etcd` there says why its etcd is not, such as a full"
            " file system. If etcd's data there is lost or damaged, run there: sheepctl metadata"
            f" rejoin (see {RUNBOOK})"
        )
        yield finding("etcd-member-down", name, text, remedy)
    if count == 2 and not away:
        text = "etcd has 2 members, and stops if either fails"
        remedy = (
            "to add a third, let a host join with --replaces and the address of the member that"
            " left. If that host is still there, run `sheepctl metadata rejoin` on it"
        )
        yield finding("etcd-two-members", "", text, remedy)
    if count == 1 and len(facts.zones) > 1 and facts.planned_members >= 3:
        text = f"etcd has only its member on {facts.members[0].name}"
        remedy = "run `sheepctl metadata rejoin` on each host that had one, or replace those hosts"
        yield finding("etcd-one-member", "", text, remedy)
