"""Whether a schedule has work, and the record of the attempt that does it. Pure."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace
from itertools import count

from sheepfs.admin.backup.schedules.records import RunRecord, ScheduleRecord


def is_due(schedule: ScheduleRecord, run: RunRecord, now: float, seen: float | None = None) -> bool:
    """Return whether a new run is due.

    Args:
        seen: the last slot that this host has seen handled. Without it, two hosts whose clocks
            are far apart would take turns running their own latest slots, without a pause.
    """
    calendar = schedule.calendar()
    return calendar.due_since(run.slot, now) is not None and calendar.latest(now) != seen


def is_unfinished(run: RunRecord, now: float) -> bool:
    """Return whether an unclaimed run needs another attempt: it was cut short, or has failed."""
    return run.is_open or (run.retry_at is not None and run.retry_at <= now)


def new_run(
    name: str, schedule: ScheduleRecord, run: RunRecord, now: float, tags: Container[str]
) -> RunRecord:
    """Return the record of a new run, which makes up for all slots that have passed.

    Args:
        tags: those in use. A time can come twice, and its old snapshot must not pass for a new one.
    """
    calendar = schedule.calendar()
    stem = f"{name}-{calendar.format(now, '%Y-%m-%d-%H%M%S')}"
    candidates = (stem if number == 1 else f"{stem}-{number}" for number in count(1))
    tag = next(each for each in candidates if each not in tags and each != run.tag)
    slot = run.slot if calendar.due_since(run.slot, now) is None else calendar.latest(now)
    return replace(run, slot=slot, tag=tag)
