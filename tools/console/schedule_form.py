"""Reads the form of a new schedule. Its errors name fields, where the API's name options."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields

from sheepfs.api.backups.retention import Keep
from sheepfs.api.schedules import manage
from sheepfs.api.schedules.records import ScheduleRecord
from sheepfs.core.errors import UsageError
from sheepfs.units import parse_count, parse_duration


def schedule_in(form: Mapping[str, str]) -> ScheduleRecord:
    """Return a schedule of snapshots or backups; never a standby (UsageError)."""

    def text(field: str) -> str:
        return form.get(field, "").strip()

    if bool(text("at")) == bool(text("every")):
        raise UsageError("say when it runs: either at a time of day, or every so often")
    if text("days") and not text("at"):
        raise UsageError("days need a time of day, not an interval")
    every_s = parse_duration(text("every"), "interval") if text("every") else None
    if every_s is not None and not manage.MIN_EVERY_S <= every_s <= manage.MAX_EVERY_S:
        raise UsageError("use an interval from 1m to 366d")
    rules = [rule.name for rule in fields(Keep)]
    return manage.define(
        [each.strip() for each in text("disks").split(",") if each.strip()],
        every_s=every_s,
        at=text("at"),
        days=text("days"),
        time_zone=text("zone") or None,
        freeze=text("freeze") == "yes",
        keep=Keep(*(parse_count(text(rule) or "0", f"keep {rule}") for rule in rules)),
        backup=text("target"),
    )
