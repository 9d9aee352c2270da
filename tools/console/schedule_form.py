"""Reads and fills a schedule's form. Its errors name fields, where the API's name options."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

from sheepfs.admin.backup.schedules import manage
from sheepfs.admin.backup.schedules.records import ScheduleRecord
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.core.errors import UsageError
from sheepfs.runtime.units import parse_count, parse_duration


def schedule_in(form: Mapping[str, str]) -> ScheduleRecord:
    """Return a schedule of snapshots or backups; never a standby (UsageError)."""

    def text(field: str) -> str:
        return form.get(field, "").strip()

    if bool(text("at")) == bool(text("every")):
        raise UsageError("say when the schedule runs: either at a time of day or at an interval")
    if text("days") and not text("at"):
        raise UsageError("days need a time of day, not an interval")
    every_s = parse_duration(text("every"), "interval") if text("every") else None
    if every_s is not None and not manage.MIN_EVERY_S <= every_s <= manage.MAX_EVERY_S:
        raise UsageError("use an interval from 1m to 366d")
    rules = [rule.name for rule in fields(Keep)]
    local = parse_count(text("snapshots") or "0", "snapshots in the cluster")
    if local and not text("target"):
        raise UsageError("a separate number of snapshots needs a backup target")
    return manage.define(
        [each.strip() for each in text("disks").split(",") if each.strip()],
        every_s=every_s,
        at=text("at"),
        days=text("days"),
        time_zone=text("zone") or None,
        freeze=text("freeze") == "yes",
        keep=Keep(*(parse_count(text(rule) or "0", f"keep {rule}") for rule in rules)),
        backup=text("target"),
        keep_snapshots=local or None,
    )


def edited_schedule(old: ScheduleRecord, form: Mapping[str, str]) -> ScheduleRecord:
    """Return a schedule with a form's changes. What the form does not show stays as it is.

    Raises:
        UsageError: a field is wrong, or the change deletes backups and was not confirmed.
    """
    new = schedule_in(form)
    if form.get("disks") == old.patterns.replace("\n", ", "):
        new = replace(new, patterns=old.patterns)
    elif "," in old.patterns:
        raise UsageError(
            "one of this schedule's patterns has a comma, which this form would split:"
            " change its disks with `sheepctl schedule add --replace`"
        )
    edited = replace(
        old, patterns=new.patterns, every_s=new.every_s, at=new.at, days=new.days, zone=new.zone
    )
    if old.standby:
        return edited
    if "snapshots" not in form and new.backup:
        new = replace(new, keep_snapshots=old.keep_snapshots)
    edited = replace(edited, keep_snapshots=new.keep_snapshots)
    is_less = _keeps_less(old.keep, new.keep) or _keeps_less(_local_rules(old), _local_rules(new))
    if is_less and form.get("fewer") != "yes":
        raise UsageError(
            "with these numbers, the next run may delete snapshots and backups that are kept now."
            " If you want that, tick the box in the form and save again"
        )
    max_lag_s = old.max_lag_s if new.backup else 0
    return replace(edited, freeze=new.freeze, keep=new.keep, backup=new.backup, max_lag_s=max_lag_s)


def _local_rules(schedule: ScheduleRecord) -> Mapping[str, str]:
    return {"last": str(schedule.keep_snapshots)} if schedule.keep_snapshots else schedule.keep


def _keeps_less(old: Mapping[str, str], new: Mapping[str, str]) -> bool:
    if not old or not new:  # Without any rule, everything is kept.
        return bool(new)
    return any(int(new.get(rule, 0)) < int(count) for rule, count in old.items())


def form_of(schedule: Mapping[str, Any]) -> dict[str, str]:
    """Return the form's fields for a schedule, given as `sheepctl schedule list --json` has it."""
    return {
        "disks": ", ".join(schedule["patterns"]),
        "target": schedule["backup"] or "",
        "freeze": "yes" if schedule["freeze"] else "",
        "at": ",".join(schedule["at"]),
        "days": ",".join(schedule["days"]),
        "zone": schedule["time_zone"],
        "every": _exactly(schedule["every_s"]) if schedule["every_s"] else "",
        "snapshots": str(schedule.get("keep_snapshots") or ""),
        **{rule: str(count) for rule, count in schedule["keep"].items()},
    }


def _exactly(seconds: int) -> str:
    """Format an interval without rounding, so that saving the form does not change it."""
    units = ("d", 86400), ("h", 3600), ("m", 60), ("s", 1)
    return next(f"{seconds // length}{unit}" for unit, length in units if seconds % length == 0)
