"""Taking a run's snapshots, and deleting those that retention no longer keeps.

Always holds:
- A snapshot belongs to a schedule only while `MADE_BY` has that schedule's name and the snapshot's
  own tag. So one that was renamed, or made by hand under a similar tag, is never deleted.
- A snapshot that is less consistent than asked for says why, in `FLAW`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile

import trio

from sheepfs.api import doubts, snapshots
from sheepfs.api.backups import in_use
from sheepfs.api.backups.retention import surplus
from sheepfs.api.client import Client
from sheepfs.api.records import SnapshotInfo, VdiInfo
from sheepfs.api.schedules.lanes import Lanes
from sheepfs.api.schedules.outcome import Outcome, reason
from sheepfs.api.schedules.records import ScheduleRecord
from sheepfs.cluster.birth import Birth
from sheepfs.cluster.group_snapshots import Wanted
from sheepfs.core.errors import SheepError, SnapshotNotFoundError, SnapshotProtectedError

MADE_BY = "sheepfs.schedule"
FLAW = "sheepfs.schedule-flaw"
BACKED_UP = "sheepfs.schedule-backup"
MAX_GROUP = 32
"""The disks of a group wait for each other, and one transaction publishes them."""
GROUP_S = 60.0
"""How long they wait."""
APART = "not taken at the same instant as the other disks of its host"
MIN_SHARE = 0.02
"""A schedule with less than this share of all disks reads their snapshots disk by disk."""


@dataclass(frozen=True, slots=True)
class Taker:
    """Takes the snapshots of one run."""

    client: Client
    name: str
    tag: str

    async def together(self, disks: Sequence[VdiInfo], flaw: str = "") -> None:
        """Snapshot disks at one instant, or none of them."""
        marks = {MADE_BY: f"{self.name}/{self.tag}", **({FLAW: flaw} if flaw else {})}
        await snapshots.take(
            self.client,
            {
                disk.id: Wanted(self.tag, Birth(attributes={**disk.attributes, **marks}))
                for disk in disks
            },
        )

    async def somehow(
        self,
        disks: Sequence[VdiInfo],
        flaw: str,
        outcome: Outcome,
        done: Callable[[VdiInfo], None] = lambda _: None,
    ) -> None:
        """Snapshot disks together; if that fails, each alone, so that one cannot stop the rest."""
        if len(disks) > 1:
            why = f"no answer within {GROUP_S:g} s"
            try:
                with trio.move_on_after(GROUP_S):
                    await self.together(disks, flaw)
                    for disk in disks:
                        done(disk)
                    return
            except SheepError as error:
                why = reason(error)
            flaw = f"{APART}: {why}"

        async def alone(disk: VdiInfo) -> None:
            with outcome.step(disk.name):
                await self.together([disk], flaw)
            done(disk)

        await Lanes().each(alone, disks)

    async def taken(self, schedule: ScheduleRecord | None = None) -> dict[int, SnapshotInfo]:
        """Return the run's snapshots, by the ids of their disks."""
        made = await made_by(self.client, self.name, schedule)
        return {each.vdi_id: each for each in made if each.tag == self.tag}


def split(disks: Sequence[VdiInfo]) -> list[Sequence[VdiInfo]]:
    """Split disks, ordered by name, into groups that fit: where neighbours' names differ most."""
    groups, waiting = [], [disks] if disks else []
    while waiting:
        group = waiting.pop()
        if len(group) <= MAX_GROUP:
            groups.append(group)
            continue
        *_, cut = min(
            (_shared(group[at - 1].name, group[at].name), abs(len(group) // 2 - at), at)
            for at in range(1, len(group))
        )
        waiting += [group[cut:], group[:cut]]
    return groups


def _shared(one: str, other: str) -> int:
    """Return how many first characters two names share."""
    return len(list(takewhile(lambda pair: pair[0] == pair[1], zip(one, other, strict=False))))


async def snapshots_near(client: Client, schedule: ScheduleRecord | None) -> list[SnapshotInfo]:
    """Return at least the snapshots of the disks, also deleted, that a schedule matches, or all."""
    names = await client.catalog.names.all() if schedule else {}
    disks = [vdi for vdi, name in names.items() if schedule and schedule.matches(name)]
    if not 0 < len(disks) < MIN_SHARE * len(names):
        return await snapshots.list_all(client)
    return [each for vdi in disks for each in await snapshots.list_all(client, vdi)]


async def made_by(
    client: Client, name: str, schedule: ScheduleRecord | None = None
) -> list[SnapshotInfo]:
    """Return a schedule's snapshots, oldest first: by id, which no clock can disturb.

    With `schedule`, those of disks that it no longer matches may be left out.
    """
    found = await snapshots_near(client, schedule)
    ours = [each for each in found if each.record.attributes.get(MADE_BY) == f"{name}/{each.tag}"]
    return sorted(ours, key=lambda each: each.id)


def _bases(made: Sequence[SnapshotInfo]) -> set[int]:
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
    keep, period, spared = schedule.retention(), schedule.calendar().format, _bases(made)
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
    keep, calendar = schedule.retention(), schedule.calendar()
    if not keep:
        return []
    runs = {each.tag: each.created for each in made}
    runs.setdefault(tag, now)
    old = set(surplus(runs, keep, runs.__getitem__, calendar.format))
    # Only those before all that stay: a disk's last state goes last.
    old = set(takewhile(old.__contains__, runs))
    # Without another disk, the runs since have left no snapshots to count.
    reach_s = keep.reach_s(calendar.interval_s)
    deleted = [each for each in made if each.vdi_deleted and not each.protected]
    return [each for each in deleted if each.tag in old or each.created < now - reach_s]


async def expire(
    client: Client, name: str, schedule: ScheduleRecord, outcome: Outcome, tag: str = ""
) -> None:
    """Put a schedule's surplus snapshots into the trash, except those that a backup reads."""
    made = await made_by(client, name, schedule)
    last_run = max((each.created for each in made if each.tag != tag), default=time.time())
    if last_run // 86400 != time.time() // 86400:
        made = await made_by(client, name)  # Once a day, also of disks that no longer match.
    old = outlived(made, schedule, tag, time.time())
    if old:
        # A disk that comes back from the trash would have to be sent in full.
        trashed, bases = {item.id for item, _ in await client.catalog.trash.all()}, _bases(made)
        old = [each for each in old if not (each.vdi_id in trashed and each.id in bases)]
    old += expired(made, schedule)
    if old:
        doubtful = {disk.id for disk in (await doubts.marked_disks(client.catalog)).values()}
        old = [each for each in old if each.vdi_id not in doubtful]
    for each in {each.id: each for each in old}.values():
        if each.id not in outcome.busy and not await in_use.is_marked(client.catalog, each.id):
            # Not by its id alone, which would list all snapshots for each.
            with outcome.step(each.name), suppress(SnapshotProtectedError, SnapshotNotFoundError):
                await client.catalog.snapshots.delete(each.vdi_name, each.tag, item=each.id)
                client.on_change()
