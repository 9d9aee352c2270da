"""Schedules that have met a folder's quota."""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.api.checks.facts import Facts
from sheepfs.api.checks.finding import Finding, finding


def check_schedules(facts: Facts) -> Iterator[Finding]:
    """Report them as advice: the cluster is intact, and the failed run sends its own alert."""
    for name, disk in sorted(facts.schedules_over_quota.items()):
        yield finding(
            "schedule-over-quota",
            name,
            f"schedule {name} has met a quota, and leaves out disks such as {disk}",
            "find the folder with sheepctl quota list; raise its limit, or make room in it",
        )
