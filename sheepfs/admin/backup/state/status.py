"""How the schedules and backups are doing. `findings.py` says what is wrong."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from sheepfs.admin.backup.state import ages
from sheepfs.admin.backup.state.ages import Age
from sheepfs.admin.backup.state.calendar import Calendar
from sheepfs.admin.backup.state.listing import read_named
from sheepfs.admin.backup.state.records import (
    FrozenRecord,
    HostRecord,
    LastBackup,
    RunRecord,
    ScheduleKeys,
    ScheduleRecord,
)
from sheepfs.admin.base.client import Client, with_catalog
from sheepfs.admin.base.session import Session
from sheepfs.core.errors import UsageError
from sheepfs.metadata.catalog import Catalog


@dataclass(frozen=True, slots=True)
class Status:
    """A schedule and its latest run."""

    name: str
    schedule: ScheduleRecord
    run: RunRecord
    running_on: str = ""

    @property
    def state(self) -> str:
        """`running`, `promoted`, `paused` or `active`."""
        if self.running_on:
            return "running"
        if self.schedule.promoted:
            return "promoted"
        return "paused" if self.schedule.paused else "active"

    @property
    def outcome(self) -> str | None:
        """Of the last attempt that ended: `ok`, `warning` or `failed`."""
        if not self.run.ended:
            return None
        if self.run.errors:
            return "failed"
        has_gaps = self.schedule.backup and (self.run.gaps or self.run.silent_hosts)
        return "warning" if self.run.warnings or has_gaps else "ok"

    def next_run(self, now: float) -> float | None:
        """Return when it runs next, which is in the past if it is due; None: it does not."""
        calendar = self.calendar()
        if self.schedule.paused or calendar is None:
            return None
        due = calendar.due_since(self.run.slot, now)
        slot = calendar.following(max(now, self.run.slot)) if due is None else due
        return min(slot, self.run.retry_at or slot)

    def lag_s(self, now: float) -> float | None:
        """Return the age of a standby's data; None if it has none, or is no standby."""
        if not self.schedule.standby or self.schedule.promoted or not self.run.as_of:
            return None
        return max(0.0, now - self.run.as_of)

    def calendar(self) -> Calendar | None:
        """Return when it is due; None if this host lacks its time zone."""
        try:
            return self.schedule.calendar()
        except UsageError:
            return None

    def content(self, now: float) -> dict[str, Any]:
        """Return it as JSON."""
        schedule, run = self.schedule, self.run
        last = {
            **{"outcome": self.outcome, "ended": run.ended, "disks": run.disks},
            **{"errors": run.errors, "warnings": run.warnings, "note": run.note or None},
            **{"gaps": run.gaps, "vms_with_gaps": run.gap_count, "silent_hosts": run.silent_hosts},
        }
        return {
            "name": self.name,
            "patterns": schedule.patterns.split("\n"),
            "every_s": schedule.every_s or None,
            "at": schedule.at.split(",") if schedule.at else [],
            "days": schedule.days.split(",") if schedule.days else [],
            "time_zone": schedule.zone,
            "freeze": schedule.freeze,
            "keep": {rule: int(count) for rule, count in schedule.keep.items()},
            "keep_snapshots": schedule.keep_snapshots or None,
            "backup": schedule.backup or None,
            "verify_every_s": schedule.verify_every_s if schedule.backup else None,
            "standby": schedule.standby or None,
            "max_lag_s": schedule.max_lag_s or None,
            "state": self.state,
            "host": self.running_on or run.host or None,
            "tag": run.tag or None,
            "next_run": self.next_run(now),
            "last_run": last if run.ended else None,
            "last_success": run.succeeded or None,
            "failures": run.failures,
            "lag_s": self.lag_s(now),
        }


@dataclass(frozen=True, slots=True)
class BackupState:
    """All schedules and backups at one moment.

    Attributes:
        ages: one for each disk that is expected in a target, the oldest first.
        failures: the failed backups of other disks, with the disks' names.
        has_service: some host runs the schedules.
        left_frozen: by id, the guests whose thaw has failed, or whose scheduler has died.
        error: why the state could not be read. The other fields are then empty.
    """

    schedules: Sequence[Status] = ()
    ages: Sequence[Age] = ()
    failures: Sequence[tuple[str, LastBackup]] = ()
    has_service: bool = True
    left_frozen: Mapping[str, FrozenRecord] = field(default_factory=dict)
    error: str = ""


async def read_state(client: Client | Session, now: float) -> BackupState:
    """Read the state from etcd. No target is asked."""
    statuses = await list_all(client)
    measured = await ages.read(client, {each.name: each.schedule for each in statuses})
    return BackupState(
        statuses,
        measured,
        failures=await ages.failures(client, measured, now),
        has_service=bool(await services(client)),
        left_frozen=await _left_frozen(client),
    )


async def _left_frozen(client: Client | Session) -> dict[str, FrozenRecord]:
    frozen = await read_named(client, ScheduleKeys(client.catalog.keys).frozen, FrozenRecord)
    alive = await freezers(client) if frozen else {}
    return {
        ident: guest for ident, guest in frozen.items() if guest.error or guest.service not in alive
    }


async def list_all(client: Client | Session) -> list[Status]:
    """Return all schedules, by name."""
    keys = ScheduleKeys(client.catalog.keys)
    schedules = await read_named(client, keys.schedules, ScheduleRecord)
    if not schedules:
        return []
    claims = await read_named(client, keys.claims, HostRecord)
    runs = await read_named(client, keys.runs, RunRecord)
    return [
        Status(name, each, runs.get(name, RunRecord()), claims[name].host if name in claims else "")
        for name, each in sorted(schedules.items())
    ]


def over_quota(statuses: Sequence[Status]) -> dict[str, str]:
    """Return the active schedules whose last run has met a quota, each with a disk that it hit."""
    active = (each for each in statuses if not each.schedule.paused)
    return {each.name: each.run.over_quota for each in active if each.run.over_quota}


async def services(client: Client | Session) -> dict[str, str]:
    """Return the host of each service that runs schedules, by its id."""
    found = await read_named(client, ScheduleKeys(client.catalog.keys).services, HostRecord)
    return {service: record.host for service, record in found.items()}


async def freezers(client: Client | Session) -> dict[str, str]:
    """Return `services`, and those whose role only lets them freeze their host's guests."""
    found = await read_named(client, ScheduleKeys(client.catalog.keys).freezers, HostRecord)
    return await services(client) | {service: record.host for service, record in found.items()}


@with_catalog
async def schedules_over_quota(catalog: Catalog) -> dict[str, str]:
    """Return the active schedules whose last run has met a quota, each with a disk that it hit."""
    return over_quota(await list_all(Session.over(catalog, await catalog.config())))
