"""What is wrong with schedules, backups and standbys. Pure.

All findings are warnings. Scripts wait for `ok` between reboots, and a failed backup must not stop
them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate

from sheepfs.admin.backup.state.ages import Age
from sheepfs.admin.backup.state.calendar import SKEW_S
from sheepfs.admin.backup.state.records import (
    GRACE_S,
    FrozenRecord,
    LastBackup,
    RunRecord,
    ScheduleRecord,
)
from sheepfs.admin.backup.state.status import BackupState, Status
from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.base.text import moment, some_of
from sheepfs.metadata.vm_sets import is_state_disk
from sheepfs.runtime.units import format_duration

START_SERVICE = "systemctl enable --now sheepfs-scheduler"
MOST_NAMED = 10
MAX_LISTED = 1200
"""Characters for a list of gaps. An alert would cut a longer one before the count of the rest."""


def findings_of(state: BackupState, now: float) -> Iterator[Finding]:
    """Yield overdue backups, failed runs, lagging standbys, and guests that were left frozen."""
    schedules = {each.name: each.schedule for each in state.schedules}
    if not state.has_service and not all(each.paused for each in schedules.values()):
        remedy = f"on each host: {START_SERVICE}"
        yield finding("no-scheduler", "", "no host runs the schedules", remedy)
    overdue = list(_overdue_disks(state.ages, schedules, now))
    yield from overdue
    # A standby's lag shows in its disks and in its runs. The former finding names the disks.
    reported = {each.name for each in overdue}
    for status in state.schedules:
        yield from (each for each in findings_of_runs(status, now) if each.name not in reported)
    yield from _failed_backups(_not_retried(state))
    yield from _frozen_guests(state.left_frozen)


def _frozen_guests(guests: Mapping[str, FrozenRecord]) -> Iterator[Finding]:
    for ident, guest in guests.items():
        why = guest.error or "its scheduler has died"
        text = f"{guest.name} on {guest.host} may still be frozen: {why}"
        remedy = f"on {guest.host}: {START_SERVICE}; or virsh domfsthaw, or reset the guest"
        # The key has the id, because guests on two hosts may have the same name.
        yield replace(finding("guest-frozen", ident, text, remedy), subject=guest.name)


def _overdue_disks(
    measured: Sequence[Age], schedules: Mapping[str, ScheduleRecord], now: float
) -> Iterator[Finding]:
    """Yield at most two findings for each schedule, however many disks it has."""
    groups: dict[tuple[str, bool], list[Age]] = {}
    for each in measured:
        if each.is_overdue(now):
            groups.setdefault((each.schedule, each.is_dropped), []).append(each)
    for (name, is_dropped), late in sorted(groups.items()):
        disks = f"{len(late)} disk{'s' * (len(late) > 1)}"
        gist = str(sorted(each.vdi for each in late))
        release = "if that is intended, sheepctl schedule release VDI"
        if is_dropped:
            code, title = "backup-dropped", f"schedule {name} no longer covers {disks}"
            remedy = f"cover them with a schedule for {late[0].target}; {release}"
        else:
            code, title = "backup-overdue", f"schedule {name} has no recent backup of {disks}"
            remedy = "see sheepctl schedule list, and journalctl -u sheepfs-scheduler"
            if target := schedules[name].standby:
                code, title = "standby-behind", f"standby {name} is behind with {disks}"
                remedy = f"sheepctl backup list {target} shows if the other site stopped; {release}"
            if schedules[name].paused:
                remedy = f"it is paused: sheepctl schedule resume {name}"
                remedy += f", or sheepctl schedule run {name} for a single run"
            deadlines = [each.deadline for each in late]
            if len(late) > MOST_NAMED:
                # Not a message for each that catches up. One that joins has a later deadline.
                gist = f"{len(late).bit_length()} {max(deadlines) // GRACE_S}"
            gist += _doublings(now - min(deadlines))
        shown = {each.name: _last_good(each, now) for each in late[: MOST_NAMED + 1]}
        text = f"{title}: {summary(shown, MOST_NAMED)}"
        yield finding(code, name, text, remedy, gist, amounts={"disks": len(late)})


def _not_retried(state: BackupState) -> list[tuple[str, LastBackup]]:
    """Return the failed backups, without those of disks that have joined a schedule.

    Such a disk has no age, but the schedule reports its failure and retries it.
    """
    active = [each for each in state.schedules if not each.schedule.paused]
    retried = {(each.schedule.backup, what) for each in active for what in each.run.errors}
    return [
        (disk, last)
        for disk, last in state.failures
        if is_state_disk(disk) or (last.target, disk) not in retried
    ]


def _failed_backups(failed: Sequence[tuple[str, LastBackup]]) -> Iterator[Finding]:
    for target in sorted({last.target for _, last in failed}):
        errors = dict(sorted((name, last.error) for name, last in failed if last.target == target))
        text = f"the last backup to {target} failed: {summary(errors)}"
        remedy = f"sheepctl backup run {target} VDI; or give it up: sheepctl schedule release VDI"
        causes = sorted((name, last.code) for name, last in failed if last.target == target)
        amounts = {"disks": len(errors)}
        yield finding("backup-failed", target, text, remedy, str(causes), amounts=amounts)


def _last_good(age: Age, now: float) -> str:
    if not age.taken:
        return "no good backup"
    return f"last good backup {moment(age.taken)}" + ", by a wrong clock" * (age.taken > now)


def _doublings(overdue_s: float) -> str:
    """Return a text that changes after 1, 2, 4, … days."""
    return "+" * int(max(overdue_s, 0) // 86400).bit_length()


def findings_of_runs(status: Status, now: float) -> Iterator[Finding]:
    """Yield the findings of one schedule's runs. One that is paused has none."""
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
        causes = sorted((what, run.codes.get(what, "")) for what in run.errors)
        amounts = {"errors": len(run.errors)}
        yield finding(
            "schedule-failed", name, text, remedy, f"{run.failed} {causes}", amounts=amounts
        )
    if run.too_large:
        text = (
            f"schedule {name} makes no complete backup of VMs with too many disks: {run.too_large}"
        )
        remedy = "give each at most 31 disks; until then, restore them with sheepctl backup restore"
        yield finding("vm-too-many-disks", name, text, remedy, run.too_large)
    yield from findings_of_gaps(status)
    if unsaved := _unsaved(run):
        text = f"schedule {name} could not save the state of VMs: {summary(unsaved)}"
        remedy = "on each VM's host: systemctl status sheepfs-scheduler"
        amounts = {"vms": len(unsaved)}
        yield finding("vm-state-unsaved", name, text, remedy, str(sorted(unsaved)), amounts=amounts)
    if flaws := {what: why for what, why in run.warnings.items() if what not in unsaved}:
        text = f"schedule {name} took snapshots as after a power failure: {summary(flaws)}"
        remedy = "freezing needs qemu-guest-agent in the guest, and sheepfs-scheduler on its host"
        amounts = {"warnings": len(flaws)}
        yield finding(
            "snapshot-inconsistent", name, text, remedy, str(sorted(flaws)), amounts=amounts
        )
    if run.damage and schedule.backup:
        remedy = (
            f"check the target's storage; sheepctl backup verify {schedule.backup} lists the"
            " points, and this ends with the first run after they are forgotten or pruned"
        )
        text = f"schedule {name}: {run.damage}"
        yield finding("backup-damaged", name, text, remedy, run.damage)
    yield from _wrong_clocks(status, now)
    yield from _delays(status, now)


def _unsaved(run: RunRecord) -> dict[str, str]:
    return {what: why for what, why in run.warnings.items() if is_state_disk(what)}


def findings_of_gaps(status: Status) -> Iterator[Finding]:
    """Yield which data of VMs a schedule's last run has not backed up, or may have missed."""
    name, run = status.name, status.run
    if not status.schedule.backup:
        return
    if run.gaps:
        vms = f"{run.gap_count} VM{'s' * (run.gap_count > 1)}"
        listed = _list_some([f"VM {vm}: {gap}" for vm, gap in run.gaps.items()], run.gap_count)
        text = f"schedule {name} does not back up all data of {vms}: {listed}"
        remedy = (
            "sheepctl vm list shows what each VM lacks. Keep that data on disks of the cluster, and"
            " let the schedule's patterns match them. If a device needs no backup by this schedule,"
            " exclude it in the VM's definition. The schedule's next run then ends this warning"
        )
        amounts = {"vms": run.gap_count}
        yield finding("vm-not-covered", name, text, remedy, run.gap_digest, amounts=amounts)
    yield from _silent_hosts(name, run)


def _silent_hosts(name: str, run: RunRecord) -> Iterator[Finding]:
    # `vm-state-unsaved` may show the same reason. It is enough if the host has only known VMs.
    told = f"{summary(_unsaved(run))};"
    hosts = {
        host: why
        for host, why in run.silent_hosts.items()
        if host in run.unexplained or f"{why};" not in told
    }
    count = len(hosts) + run.silent_count - len(run.silent_hosts)
    if count <= 0:
        return
    texts = [
        f"{why} (its mount holds {run.unexplained[host]})" if host in run.unexplained else why
        for host, why in hosts.items()
    ]
    text = (
        f"schedule {name} does not know the VMs of {count} host{'s' * (count > 1)}, so their"
        f" backups may lack disks and definitions: {_list_some(texts, count)}"
    )
    remedy = (
        f"on {some_of(hosts) or 'each host'}: {START_SERVICE}. If it runs already, mend the cause"
        f" that is named. Then sheepctl schedule run {name}"
    )
    gist = f"{count} {sorted(hosts)}"
    yield finding("host-vms-unknown", name, text, remedy, gist, amounts={"hosts": count})


def _list_some(texts: Sequence[str], count: int) -> str:
    """Join as many texts as fit, and say how many of `count` are left."""
    lengths = accumulate(len(text) + len(". ") for text in texts)
    shown = list(texts[: max(1, sum(length <= MAX_LISTED for length in lengths))])
    if count > len(shown):
        shown.append(f"There are {count - len(shown)} more: see sheepctl vm list")
    return ". ".join(shown)


def _wrong_clocks(status: Status, now: float) -> Iterator[Finding]:
    name, run = status.name, status.run
    last = run.ended or status.schedule.since
    if run.clock:
        text = f"schedule {name} lets nothing expire while clocks disagree: {run.clock}"
        yield finding("schedule-clock", name, text)
    elif last > now + SKEW_S:
        # `_delays` counts from this date, so it would miss runs that have stopped.
        text = f"schedule {name} has met a wrong clock: it was last active at {moment(last)}"
        yield finding("schedule-clock", name, f"{text}, which is in the future")


def _delays(status: Status, now: float) -> Iterator[Finding]:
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
        yield finding("schedule-overdue", name, text, remedy)
    elif (last := run.ended or schedule.since) and now > schedule.deadlines()(last):
        text = f"schedule {name} is overdue: no run has ended since {moment(last)}"
        remedy = f"on {run.host or 'its host'}: journalctl -u sheepfs-scheduler"
        yield finding("schedule-overdue", name, text, remedy)
    lag_s = status.lag_s(now)
    remedy = f"check that the other site backs up: sheepctl backup list {schedule.standby}"
    if lag_s is not None and lag_s > schedule.max_lag_s:
        text = f"standby {name} is {format_duration(lag_s)} behind"
        yield finding("standby-behind", name, text, remedy, _doublings(lag_s - schedule.max_lag_s))
    elif schedule.standby and run.ended and not (run.as_of or run.disks):
        yield finding("standby-behind", name, f"standby {name} has received nothing", remedy, "0")


def summary(reasons: Mapping[str, str], most: int = 3) -> str:
    """Return the first few of a run's errors or warnings in one line."""
    shown = [f"{what}: {why}" for what, why in list(reasons.items())[:most]]
    return "; ".join(shown) + ("; and more" if len(reasons) > most else "")
