"""Deleting the snapshots that a schedule no longer keeps."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import accumulate, takewhile

from sheepfs.admin.backup.schedules.outcome import Outcome
from sheepfs.admin.backup.schedules.records import ScheduleRecord
from sheepfs.admin.backup.schedules.taking import BACKED_UP, made_by
from sheepfs.admin.backup.targets import in_use
from sheepfs.admin.backup.targets.retention import Keep, surplus
from sheepfs.admin.base import clocks
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo
from sheepfs.admin.repair import doubts
from sheepfs.core.errors import SnapshotNotFoundError, SnapshotProtectedError
from sheepfs.runtime.tasks import for_each

_DISKS_AT_ONCE = 32
"""So many concurrent reads share their calls to etcd."""


def _rules(schedule: ScheduleRecord) -> Keep:
    """Return what a schedule keeps in the cluster."""
    if schedule.backup and schedule.keep_snapshots:
        return Keep(last=schedule.keep_snapshots)
    return schedule.retention()


def bases_among(made: Sequence[SnapshotInfo]) -> set[int]:
    """Return the ids on which the next increments build: each disk's last in each target."""
    last = {
        (each.vdi_id, target): each.id
        for each in made
        if (target := each.record.attributes.get(BACKED_UP))
    }
    return set(last.values())


def expired(made: Sequence[SnapshotInfo], schedule: ScheduleRecord) -> list[SnapshotInfo]:
    """Return which of a schedule's snapshots, oldest first, it no longer keeps."""
    by_disk: dict[int, list[SnapshotInfo]] = {}
    for each in made:
        by_disk.setdefault(each.vdi_id, []).append(each)
    keep, period, spared = _rules(schedule), schedule.calendar().format, bases_among(made)
    return [
        each
        for of_disk in by_disk.values()
        for each in surplus(of_disk, keep, lambda one: one.created, period)
        if each.id not in spared and not each.protected
    ]


def outlived(
    made: Sequence[SnapshotInfo], schedule: ScheduleRecord, tag: str, now: float
) -> list[SnapshotInfo]:
    """Return the snapshots of deleted disks that are older than all that the rules keep.

    Args:
        made: all of the schedule, oldest first.
        tag: of the current run.
    """
    keep, calendar = _rules(schedule), schedule.calendar()
    if not keep:
        return []
    runs = {each.tag: each.created for each in made}
    runs.setdefault(tag, now)
    old = set(surplus(runs, keep, runs.__getitem__, calendar.format))
    # Only those before all that stay: a disk's last state goes last.
    old = set(takewhile(old.__contains__, runs))
    # Without another disk, the runs since have left no snapshots to count.
    reach_s = keep.reach_s(calendar.interval_s)
    # A snapshot is no older than those before it, even if its host's clock was behind.
    dates = accumulate((each.created for each in made), max)
    return [
        each
        for each, date in zip(made, dates, strict=True)
        if each.vdi_deleted and not each.protected and (each.tag in old or date < now - reach_s)
    ]


async def expire(
    client: Client, name: str, schedule: ScheduleRecord, outcome: Outcome, tag: str = ""
) -> None:
    """Put a schedule's surplus snapshots into the trash, except those that a backup reads."""
    if wrong := await clocks.disagreement(client):
        outcome.clock = wrong
        return
    made = await made_by(client, name, schedule)
    last_run = max((each.created for each in made if each.tag != tag), default=time.time())
    if last_run // 86400 != time.time() // 86400:
        made = await made_by(client, name)  # Once a day, also of disks that no longer match.
    old = outlived(made, schedule, tag, time.time())
    if old:
        # A disk that comes back from the trash would have to be sent in full.
        trashed = {item.id for item, _ in await client.catalog.trash.all()}
        bases = bases_among(made)
        old = [each for each in old if not (each.vdi_id in trashed and each.id in bases)]
    old += expired(made, schedule)
    if old:
        doubtful = {disk.id for disk in (await doubts.marked_disks(client.catalog)).values()}
        old = [each for each in old if each.vdi_id not in doubtful]
    by_disk: dict[int, dict[int, SnapshotInfo]] = {}
    for each in old:
        by_disk.setdefault(each.vdi_id, {})[each.id] = each
    await for_each(
        lambda its: _delete(client, its.values(), outcome), by_disk.values(), _DISKS_AT_ONCE
    )


async def _delete(client: Client, old: Iterable[SnapshotInfo], outcome: Outcome) -> None:
    for each in old:
        if each.id not in outcome.busy and not await in_use.is_marked(client.catalog, each.id):
            # Not by its id alone, which would list all snapshots for each.
            with outcome.step(each.name), suppress(SnapshotProtectedError, SnapshotNotFoundError):
                await client.catalog.snapshots.delete(each.vdi_name, each.tag, item=each.id)
                client.on_change()
