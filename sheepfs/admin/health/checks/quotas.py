"""Folders that are over their quota, and schedules that have met one."""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.runtime.units import format_size


def check_folders(facts: Facts) -> Iterator[Finding]:
    """Name each folder with the limits that it exceeds."""
    for quota in facts.exceeded_quotas:
        excess, amounts = [], {}
        if quota.max_size is not None and quota.size > quota.max_size:
            excess.append(f"{format_size(quota.size)} of {format_size(quota.max_size)}")
            amounts["bytes"] = quota.size
        if quota.max_snapshots is not None and quota.snapshots > quota.max_snapshots:
            excess.append(f"{quota.snapshots} of {quota.max_snapshots} snapshots")
            amounts["snapshots"] = quota.snapshots
        yield finding(
            "folder-over-quota",
            quota.folder,
            f"folder {quota.folder} is over its quota: it has {' and '.join(excess)}",
            "make room in it, or raise its limit with sheepctl quota set",
            amounts=amounts,
        )


def check_schedules(facts: Facts) -> Iterator[Finding]:
    """Report them as advice: the cluster is intact, and the failed run sends its own alert."""
    for name, disk in sorted(facts.schedules_over_quota.items()):
        yield finding(
            "schedule-over-quota",
            name,
            f"schedule {name} has met a quota, and leaves out disks such as {disk}",
            "find the folder with sheepctl quota list; raise its limit, or make room in it",
        )
