"""How the schedules are doing, and what an operator must be told."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from sheepfs.api.backup_state.calendar import Calendar
from sheepfs.api.backups.history import LastBackup
from sheepfs.api.client import Client
from sheepfs.api.schedules import ages
from sheepfs.api.schedules.ages import Age
from sheepfs.api.schedules.records import (
    GRACE_S,
    FrozenRecord,
    HostRecord,
    RunRecord,
    ScheduleKeys,
    ScheduleRecord,
)
from sheepfs.api.text import moment
from sheepfs.core.errors import UsageError
from sheepfs.core.record_format import Record
from sheepfs.units import format_duration

START_SERVICE = "systemctl enable --now sheepfs-scheduler"
MOST_NAMED = 10

_R = TypeVar("_R", bound=Record)


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that needs an operator. `key` stays the same while it lasts."""

    key: str
    text: str
    remedy: str
    gist: str = ""
    """Changes when the problem has other causes or victims, not whenever its text does."""

    def content(self) -> dict[str, str]:
        """Return it as JSON."""
        return {"key": self.key, "text": self.text, "remedy": self.remedy}


@dataclass(frozen=True, slots=True)
class Report:
    """The state of all backups at the time `now`; `ages` has the oldest first."""

    now: float
    ages: Sequence[Age]
    problems: Sequence[Problem]

    def content(self) -> dict[str, Any]:
        """Return it as JSON."""
        return {
            "disks": len({each.vdi for each in self.ages}),
            "oldest": next((each.taken for each in self.ages if each.taken), None),
            "overdue": [
                {
                    "vdi": a.name,
                    "target": a.target,
                    "schedule": a.schedule,
                    "taken": a.taken or None,
                }
                for a in self.ages
                if a.is_overdue(self.now)
            ],
            "problems": [each.content() for each in self.problems],
        }

    def __str__(self) -> str:
        if not self.ages:
            return "no disk has scheduled backups"
        facts = self.content()
        late = len({each["vdi"] for each in facts["overdue"]})
        parts = [f"{late} of {facts['disks']} disks overdue"]
        if lacking := len({each.vdi for each in self.ages if not each.taken}):
            parts.append(f"{lacking} without any backup")
        if facts["oldest"]:
            parts.append(f"the oldest last good backup is of {moment(facts['oldest'])}")
        return "; ".join(parts)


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
        return "failed" if self.run.errors else "warning" if self.run.warnings else "ok"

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


async def read_named(client: Client, prefix: str, kind: type[_R]) -> dict[str, _R]:
    """Return the records below a prefix, by the rest of their keys."""
    found = await client.catalog.records.read_all(
        prefix, lambda kv: (kv.key.removeprefix(prefix), kind.decode(kv.value))
    )
    return dict(found)


async def list_all(client: Client) -> list[Status]:
    """Return all schedules, by name."""
    keys = ScheduleKeys(client.session.keys)
    schedules = await read_named(client, keys.schedules, ScheduleRecord)
    if not schedules:
        return []
    claims = await read_named(client, keys.claims, HostRecord)
    runs = await read_named(client, keys.runs, RunRecord)
    return [
        Status(name, each, runs.get(name, RunRecord()), claims[name].host if name in claims else "")
        for name, each in sorted(schedules.items())
    ]


async def services(client: Client) -> dict[str, str]:
    """Return the host of each service that runs schedules, by its id."""
    found = await read_named(client, ScheduleKeys(client.session.keys).services, HostRecord)
    return {service: record.host for service, record in found.items()}


async def freezers(client: Client) -> dict[str, str]:
    """Return `services`, and those whose role only lets them freeze their host's guests."""
    found = await read_named(client, ScheduleKeys(client.session.keys).freezers, HostRecord)
    return await services(client) | {service: record.host for service, record in found.items()}


async def problems(client: Client, now: float) -> list[Problem]:
    """Return overdue backups, failed runs, lagging standbys, and guests that were left frozen."""
    return list((await report(client, now)).problems)


async def report(client: Client, now: float) -> Report:
    """Return the age of each disk's last good backup, and all problems."""
    statuses, running = await list_all(client), await services(client)
    schedules = {each.name: each.schedule for each in statuses}
    measured = await ages.read(client, schedules)
    found = list(_overdue_disks(measured, schedules, now))
    named = {problem.key for problem in found}
    found += [p for status in statuses for p in problems_of(status, now) if p.key not in named]
    found += _failed_backups(await ages.failures(client, measured, now))
    if not running and any(not status.schedule.paused for status in statuses):
        text = "no host runs the schedules"
        found.insert(0, Problem("schedules:no-service", text, f"on each host: {START_SERVICE}"))
    frozen = await read_named(client, ScheduleKeys(client.session.keys).frozen, FrozenRecord)
    alive = await freezers(client) if frozen else {}
    for ident, guest in frozen.items():
        if guest.error or guest.service not in alive:
            why = guest.error or "its scheduler has died"
            text = f"{guest.name} on {guest.host} may still be frozen: {why}"
            remedy = f"on {guest.host}: {START_SERVICE}; or virsh domfsthaw, or reset the guest"
            found.append(Problem(f"schedules:frozen:{ident}", text, remedy))
    return Report(now, measured, found)


def _overdue_disks(
    measured: Sequence[Age], schedules: Mapping[str, ScheduleRecord], now: float
) -> Iterator[Problem]:
    """Yield at most two problems for each schedule, however many disks it has."""
    groups: dict[tuple[str, bool], list[Age]] = {}
    for each in measured:
        if each.is_overdue(now):
            groups.setdefault((each.schedule, each.is_dropped), []).append(each)
    for (name, is_dropped), late in sorted(groups.items()):
        disks = f"{len(late)} disk{'s' * (len(late) > 1)}"
        gist = str(sorted(each.vdi for each in late))
        release = "if that is intended, sheepctl schedule release VDI"
        if is_dropped:
            kind, title = "dropped", f"schedule {name} no longer covers {disks}"
            remedy = f"cover them with a schedule for {late[0].target}; {release}"
        else:
            kind, title = "stale", f"schedule {name} has no recent backup of {disks}"
            remedy = "see sheepctl schedule list, and journalctl -u sheepfs-scheduler"
            if target := schedules[name].standby:
                kind, title = "lag", f"standby {name} is behind with {disks}"
                remedy = f"sheepctl backup list {target} shows if the other site stopped; {release}"
            if schedules[name].paused:
                remedy = f"it is paused: sheepctl schedule resume {name}"
            deadlines = [each.deadline for each in late]
            if len(late) > MOST_NAMED:
                # Not a message for each that catches up. One that joins has a later deadline.
                gist = f"{len(late).bit_length()} {max(deadlines) // GRACE_S}"
            gist += _doublings(now - min(deadlines))
        shown = {each.name: _last_good(each, now) for each in late[: MOST_NAMED + 1]}
        text = f"{title}: {summary(shown, MOST_NAMED)}"
        yield Problem(f"schedule:{name}:{kind}", text, remedy, gist)


def _failed_backups(failed: Sequence[tuple[str, LastBackup]]) -> Iterator[Problem]:
    for target in sorted({last.target for _, last in failed}):
        errors = dict(sorted((name, last.error) for name, last in failed if last.target == target))
        text = f"the last backup to {target} failed: {summary(errors)}"
        remedy = f"sheepctl backup run {target} VDI; or give it up: sheepctl schedule release VDI"
        yield Problem(f"target:{target}:failed", text, remedy, _causes(errors))


def _last_good(age: Age, now: float) -> str:
    if not age.taken:
        return "no good backup"
    return f"last good backup {moment(age.taken)}" + ", by a wrong clock" * (age.taken > now)


def _doublings(overdue_s: float) -> str:
    """Return a text that changes after 1, 2, 4, … days."""
    return "+" * int(max(overdue_s, 0) // 86400).bit_length()


def _causes(reasons: Mapping[str, str]) -> str:
    """Return what has failed and why, without the ids and amounts that differ in each attempt."""
    return str(sorted((what, re.sub(r"\S*\d\S*", "", why)) for what, why in reasons.items()))


def problems_of(status: Status, now: float) -> Iterator[Problem]:
    """Yield the problems of one schedule's runs. One that is paused has none."""
    name, schedule, run = status.name, status.schedule, status.run
    if schedule.paused:
        return
    if run.errors:
        remedy = f"it is retried; once the cause is fixed, sheepctl schedule run {name}"
        if run.has_conflict and schedule.standby:
            remedy = (
                f"take the other site's version: sheepctl backup restore {schedule.standby} VDI"
                " --overwrite; a snapshot keeps this site's"
            )
        text = f"schedule {name} failed: {summary(run.errors)}"
        yield Problem(
            f"schedule:{name}:failed", text, remedy, f"{run.failed} {_causes(run.errors)}"
        )
    if run.warnings:
        text = f"schedule {name} took snapshots as after a power failure: {summary(run.warnings)}"
        remedy = "freezing needs qemu-guest-agent in the guest, and sheepfs-scheduler on its host"
        yield Problem(f"schedule:{name}:inconsistent", text, remedy, _causes(run.warnings))
    if run.damage and schedule.backup:
        remedy = (
            f"check the target's storage; sheepctl backup verify {schedule.backup} lists the"
            " points, and this ends with the first run after they are forgotten or pruned"
        )
        text = f"schedule {name}: {run.damage}"
        yield Problem(f"schedule:{name}:damaged", text, remedy, run.damage)
    yield from _delays(status, now)


def _delays(status: Status, now: float) -> Iterator[Problem]:
    name, schedule, run = status.name, status.schedule, status.run
    calendar = status.calendar()
    due = calendar.due_since(run.slot, now) if calendar else None
    if due is not None and now - due > GRACE_S:
        text = f"schedule {name} is overdue since {moment(due)}"
        remedy = "systemctl status sheepfs-scheduler"
        if status.running_on:
            text += f": its run of {moment(run.started)} has not ended"
            remedy = (
                f"on {status.running_on}: journalctl -u sheepfs-scheduler; or run it less often"
            )
        yield Problem(f"schedule:{name}:overdue", text, remedy)
    elif (last := run.ended or schedule.since) and now > schedule.deadlines()(last):
        text = f"schedule {name} is overdue: no run has ended since {moment(last)}"
        remedy = f"on {run.host or 'its host'}: journalctl -u sheepfs-scheduler"
        yield Problem(f"schedule:{name}:overdue", text, remedy)
    lag_s = status.lag_s(now)
    remedy = f"check that the other site backs up: sheepctl backup list {schedule.standby}"
    if lag_s is not None and lag_s > schedule.max_lag_s:
        text = f"standby {name} is {format_duration(lag_s)} behind"
        yield Problem(f"schedule:{name}:lag", text, remedy, _doublings(lag_s - schedule.max_lag_s))
    elif schedule.standby and run.ended and not (run.as_of or run.disks):
        yield Problem(f"schedule:{name}:lag", f"standby {name} has received nothing", remedy, "0")


def summary(reasons: Mapping[str, str], most: int = 3) -> str:
    """Return the first few of a run's errors or warnings in one line."""
    shown = [f"{what}: {why}" for what, why in list(reasons.items())[:most]]
    return "; ".join(shown) + ("; and more" if len(reasons) > most else "")
