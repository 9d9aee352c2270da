"""Add, pause, resume and remove schedules, and promote a standby.

An operation on a schedule that does not exist raises VdiNotFoundError.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace

import trio

from sheepfs.admin.backup.schedules import leases, members, offsite, promoted_vms, status
from sheepfs.admin.backup.schedules.outcome import Outcome
from sheepfs.admin.backup.schedules.promoted_vms import PromotedVm
from sheepfs.admin.backup.schedules.records import (
    MAX_LAG_S,
    VERIFY_EVERY_S,
    RunRecord,
    ScheduleKeys,
    ScheduleRecord,
)
from sheepfs.admin.backup.schedules.running import opened
from sheepfs.admin.backup.schedules.status import Status
from sheepfs.admin.backup.state import ages
from sheepfs.admin.backup.state.calendar import DAYS, parse_days, parse_times, parse_zone
from sheepfs.admin.backup.targets import history, restoring, targets
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.core.errors import UsageError, VdiExistsError
from sheepfs.core.quoting import excerpt
from sheepfs.metadata.transactions import Draft
from sheepfs.runtime.feedback import note

MIN_EVERY_S, MAX_EVERY_S = 60, 366 * 86400
WAIT_POLL_S = 0.5
_LONG_RULES = {"monthly", "yearly"}
RUN_PATIENCE_S = 10.0
"""How long a standby's run may go on before it is stopped. Its transfers can be resumed."""


def host_zone() -> str:
    """Return the name of this host's time zone; UTC if it has none."""
    linked = os.path.realpath("/etc/localtime").partition("zoneinfo/")[2]
    name = os.environ.get("TZ", "").lstrip(":") or linked or "UTC"
    try:
        parse_zone(name)
    except UsageError:
        return "UTC"
    return "UTC" if name == "Etc/UTC" else name


def define(
    patterns: Sequence[str],
    *,
    every_s: float | None = None,
    at: str = "",
    days: str = "",
    time_zone: str | None = None,
    freeze: bool = False,
    keep: Keep | None = None,
    backup: str = "",
    standby: str = "",
    max_lag_s: float | None = None,
    verify_every_s: float | None = None,
    keep_snapshots: int | None = None,
) -> ScheduleRecord:
    """Check what a schedule is to do; the arguments are the options of `sheepctl schedule add`.

    Raises: UsageError.
    """
    if isinstance(patterns, str) or not patterns:
        raise UsageError("give a list of patterns, like 'images/*'")
    for pattern in patterns:
        if not pattern or not pattern.isprintable() or "@" in pattern or pattern.startswith("/"):
            raise UsageError(f"pattern {excerpt(pattern)}: write disk names like vm1 or 'images/*'")
    if every_s is not None and not MIN_EVERY_S <= every_s <= MAX_EVERY_S:
        raise UsageError("--every: use a time from 1m to 366d")
    if days and not at:
        raise UsageError("--on needs a time of day: add --at 02:00")
    if standby and (backup or freeze or keep):
        raise UsageError("a standby only applies backups: leave out --backup, --freeze and --keep")
    if max_lag_s is not None and not ((standby or backup) and max_lag_s >= 1):
        raise UsageError("--max-lag needs --standby or --backup, and a time like 1h")
    if verify_every_s is not None and not (backup and (verify_every_s >= 1 or not verify_every_s)):
        raise UsageError("--verify-every needs --backup, and a time like 30d, or 0 for never")
    if keep_snapshots is not None and not (backup and keep_snapshots >= 1):
        raise UsageError(
            "--keep-snapshots needs --backup, and at least 1: the next backup builds on the last"
            " snapshot"
        )
    record = ScheduleRecord(
        "\n".join(each + "*" if each.endswith("/") else each for each in patterns),
        every_s=round(every_s or 0),
        at=",".join(each.strftime("%H:%M") for each in parse_times(at)),
        days=",".join(DAYS[day][:3] for day in parse_days(days)),
        zone=host_zone() if time_zone is None else time_zone,
        freeze=freeze,
        keep={rule: str(count) for rule, count in asdict(keep or Keep()).items() if count},
        backup=backup,
        standby=standby,
        max_lag_s=round(max_lag_s or (MAX_LAG_S if standby else 0)),
        verify_every_s=VERIFY_EVERY_S if verify_every_s is None else round(verify_every_s),
        keep_snapshots=keep_snapshots or 0,
    )
    record.calendar()
    return record


async def add(
    client: Client, name: str, schedule: ScheduleRecord, *, replace_ok: bool = False
) -> Status:
    """Add a schedule from `define`. It first runs at its next slot.

    Args:
        replace_ok: change the schedule of that name; it keeps its snapshots and its history.

    Raises:
        VdiExistsError: the name is taken.
        VdiNotFoundError: there is no such target.
    """
    if not re.fullmatch(r"[A-Za-z0-9][\w.-]{0,39}", name, re.ASCII):
        raise UsageError(
            f"schedule name {excerpt(name)}: use 1 to 40 letters, digits, '-', '_' or '.',"
            " with a letter or digit in front"
        )
    if target := schedule.backup or schedule.standby:
        await targets.get(client, target)
    keys = ScheduleKeys(client.session.keys)

    async def decide(draft: Draft) -> Status:
        old = await draft.get(keys.schedules + name, ScheduleRecord)
        if old and not replace_ok:
            raise VdiExistsError(f"there is a schedule {name} already: --replace changes it")
        if old and bool(old.standby) != bool(schedule.standby):
            raise UsageError(f"{name} cannot change to or from a standby: remove it first")
        if await draft.read(keys.claims + name):
            raise leases.ClaimedError(
                f"{name} is running: pause it, and try again when it has ended"
            )
        new = replace(schedule, paused=old.paused, promoted=old.promoted) if old else schedule
        is_same = old and (old.patterns, old.backup) == (new.patterns, new.backup)
        new = replace(new, since=old.since if old and is_same else time.time())
        run = await draft.get(keys.runs + name, RunRecord) or RunRecord()
        run = replace(run, slot=new.calendar().latest(time.time()))
        draft.put(keys.schedules + name, new)
        draft.put(keys.runs + name, run)
        return Status(name, new, run)

    added = await client.catalog.records.commit(decide)
    await _advise(client, schedule)
    return added


async def _advise(client: Client, schedule: ScheduleRecord) -> None:
    disks = [disk.name for disk in await vdis.list_all(client) if schedule.matches(disk.name)]
    if not schedule.standby:
        for pattern in schedule.patterns.split("\n"):
            if not any(map(replace(schedule, patterns=pattern).matches, disks)):
                note(f"no disk matches {pattern!r} yet")
        if not schedule.keep:
            what = "backups" if schedule.keep_snapshots else "snapshots and backups"
            note(f"it keeps all its {what}: --keep-daily and the like limit them")
        elif schedule.backup and not schedule.keep_snapshots and _LONG_RULES & schedule.keep.keys():
            note(
                "the cluster keeps a snapshot for each backup: --keep-snapshots N saves that space"
            )
    for other in await status.list_all(client):
        is_opposite = bool(other.schedule.standby) != bool(schedule.standby)
        if is_opposite and not other.schedule.paused and any(map(other.schedule.matches, disks)):
            note(f"{other.name} covers some of these disks: back up no disk that a standby updates")
    if not await status.services(client):
        note(f"no host runs the schedules yet; on each host: {status.START_SERVICE}")


async def get(client: Client, name: str) -> Status:
    """Return a schedule."""
    for each in await status.list_all(client):
        if each.name == name:
            return each
    raise leases.no_schedule(name)


async def remove(client: Client, name: str) -> None:
    """Remove a schedule, and stop its run. Its snapshots and backups stay."""
    keys, records = ScheduleKeys(client.session.keys), client.catalog.records
    last = await records.get(keys.runs + name, RunRecord)
    if last and last.is_open and (await get(client, name)).schedule.standby:
        await _stop_standby(client, name)

    async def decide(draft: Draft) -> int:
        found = await draft.read(keys.schedules + name)
        if found is None:
            raise leases.no_schedule(name)
        claim = await draft.read(keys.claims + name)
        run = await draft.get(keys.runs + name, RunRecord)
        if run and run.is_open and ScheduleRecord.decode(found.value).standby:
            raise leases.ClaimedError(f"{name} has just started a run: try again")
        for prefix in (keys.schedules, keys.runs, keys.claims):
            draft.delete(prefix + name)
        return claim.lease if claim else 0

    enrolled = [each for each in await members.list_all(client) if each.received]
    if own := {each.vdi for each in enrolled if each.schedule == name}:
        schedule = await client.catalog.records.get(keys.schedules + name, ScheduleRecord)
        if schedule and schedule.promoted:  # Its disks are this site's now, and are not missed.
            await members.change(client, (), [each for each in enrolled if each.vdi in own])
    if lease := await client.catalog.records.commit(decide):
        await client.session.store.revoke(lease)


async def _stop_standby(client: Client, name: str) -> None:
    """End a standby's run, and clear up the updates that it leaves. This needs no target."""
    await pause(client, name)
    async with leases.leased(client.session.store) as lease:
        held, outcome = await _seize(client, name, lease, patience_s=0), Outcome()
        async with client.connected() as connected:
            await offsite.settle(connected, held.schedule, outcome, name)
        for disk, why in outcome.errors.items():
            note(f"{disk} has an unfinished update: {why}")
        await leases.release(client, held, replace(held.run, is_open=False))


async def release(client: Client, patterns: Sequence[str]) -> list[str]:
    """Expect no more backups of disks that have left their schedules; return their names.

    On a standby it applies to overdue disks, until their next backups arrive. Outside of
    schedules, it dismisses the failure of a last backup.

    Raises:
        UsageError: no such disk matches.
    """
    wanted, now = define(patterns, every_s=MIN_EVERY_S), time.time()
    schedules = {each.name: each.schedule for each in await status.list_all(client)}
    measured = await ages.read(client, schedules)
    failed = await ages.failures(client, (age for age in measured if not age.is_dropped), now)
    failed = [(name, last) for name, last in failed if wanted.matches(name)]
    found = [
        age
        for age in measured
        if wanted.matches(age.name)
        and (age.is_dropped or (schedules[age.schedule].standby and age.is_overdue(now)))
    ]
    if not (found or failed):
        raise UsageError(
            "no matching disk has left its schedule, or is overdue on a standby; to take one out"
            " of a schedule, change its patterns: sheepctl schedule add --replace"
        )
    stays = {(age.target, age.vdi): not age.is_dropped for age in found}
    records = [m for m in await members.list_all(client) if (m.target, m.vdi) in stays]
    await members.change(
        client,
        [replace(m, is_released=True) for m in records if m.received and stays[m.target, m.vdi]],
        [m for m in records if not (m.received and stays[m.target, m.vdi])],
    )
    for _, last in failed:
        await history.forget_failure(client, last.target, last.vdi)
    return sorted({age.name for age in found} | {name for name, _ in failed})


async def pause(client: Client, name: str) -> Status:
    """Start no more runs; one that has started goes on."""
    return await _change(client, name, paused=True)


async def resume(client: Client, name: str) -> Status:
    """Undo `pause` or `promote`. What was missed is made up by one run, at once."""
    return await _change(client, name, paused=False, promoted=False)


async def _change(client: Client, name: str, **changes: bool) -> Status:
    key = ScheduleKeys(client.session.keys).schedules + name

    async def decide(draft: Draft) -> None:
        old = await draft.get(key, ScheduleRecord)
        if old is None:
            raise leases.no_schedule(name)
        draft.put(key, replace(old, **changes))  # type: ignore[arg-type]

    await client.catalog.records.commit(decide)
    return await get(client, name)


@dataclass(frozen=True, slots=True)
class Promoted:
    """The outcome of a promotion."""

    disks: dict[str, str | None]
    """Those that are ready, with the tag of the last backup that was applied, if any."""
    behind: dict[str, str]
    """Why a disk lacks its newest backup."""
    errors: dict[str, str]
    """Why an update of a disk that was cut short could not be cleared up."""
    target_error: str
    """Why nothing newer could be applied; empty if the target has answered."""
    vms: tuple[PromotedVm, ...] = ()


async def promote(client: Client, name: str) -> Promoted:
    """Stop a standby for good, with every VM at a complete set. It can be repeated.

    Stops a run that does not end soon, then applies what is newer, if the target answers.
    """
    if not (await get(client, name)).schedule.standby:
        raise UsageError(f"{name} is no standby: it was added without --standby")
    await pause(client, name)
    async with leases.leased(client.session.store) as lease:
        give_up = trio.current_time() + offsite.LIST_S
        held = await _seize(client, name, lease, RUN_PATIENCE_S)
        schedule, outcome = held.schedule, Outcome()
        async with client.connected() as connected:
            # Once promoted, its guests may be running: nothing more is applied.
            if not schedule.promoted:
                left_s = max(give_up - trio.current_time(), offsite.LIST_S / 2)
                await offsite.apply(connected, schedule, outcome, left_s, name)
            behind, outcome.errors = outcome.passed_over | outcome.errors, {}
            await offsite.settle(connected, schedule, outcome, name)
            behind = await offsite.make_whole(connected, name, outcome) | behind
            disks = await offsite.followed(connected, schedule, name)
            sets = await offsite.received_vms(connected, name)
            vms = await promoted_vms.describe(connected, sets, is_first=not schedule.promoted)
        await _change(client, name, paused=True, promoted=True)
        await leases.release(client, held, outcome.ending(held.run, time.time()))
    target_error = behind.pop(offsite.target_step(schedule.standby), "")
    tags = {
        each.vdi_name: each.tag
        for each in sorted(await snapshots.list_all(client), key=lambda each: each.id)
        if restoring.UPDATED in each.record.attributes
    }
    ready = {disk: tags.get(disk) for disk in disks if disk not in outcome.errors}
    return Promoted(ready, behind, outcome.errors, target_error, tuple(vms))


async def _seize(client: Client, name: str, lease: int, patience_s: float) -> leases.Claim:
    """Claim a schedule. A run that still has it after `patience_s` loses its lease."""
    store, key = client.session.store, ScheduleKeys(client.session.keys).claims + name
    stopped_at = trio.current_time()
    revoke_at, is_told = stopped_at + patience_s, False
    while True:
        try:
            held = await leases.claim(client, name, lease, lambda _, run: opened(run))
        except leases.ClaimedError as error:
            if trio.current_time() >= revoke_at and (claim := await store.get(key)):
                note(f"{error}: stopping it")
                await store.revoke(claim.lease)
                # A runner that cannot reach etcd works on until its lease would have expired.
                stopped_at = trio.current_time() + leases.LEASE_S
            elif not is_told:
                note(f"{error}: waiting for it")
            is_told = True
            await trio.sleep(WAIT_POLL_S)
        else:
            assert held is not None
            await trio.sleep_until(stopped_at)
            return held
