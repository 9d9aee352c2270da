"""The age of each disk's last good backup: the measure of whether backups work.

Always holds:
- It follows from records of finished backups and the clock. No run or service has to report
  anything for a disk to become overdue.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

from sheepfs.admin.backup.state.calendar import SKEW_S
from sheepfs.admin.backup.state.listing import followed
from sheepfs.admin.backup.state.records import (
    MAX_LAG_S,
    LastBackup,
    Member,
    ScheduleKeys,
    ScheduleRecord,
)
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import is_data_disk
from sheepfs.admin.base.session import Session


@dataclass(frozen=True, slots=True)
class Age:
    """A disk that is expected in a target, or on a standby from a target."""

    name: str
    vdi: int
    target: str
    schedule: str
    taken: float
    """When the snapshot of its last good backup was taken; 0: it has none."""
    deadline: float
    """By then it needs a newer one."""
    is_dropped: bool = False
    """The schedule no longer covers it."""
    counts_from: float = 0.0
    """The date from which `deadline` follows. Without a backup, it is when one was first wanted."""

    def is_overdue(self, now: float) -> bool:
        """Return whether it is too old, or of unknown age because a clock was wrong."""
        return now > self.deadline or max(self.taken, self.counts_from) > now + SKEW_S


async def read(client: Client | Session, schedules: Mapping[str, ScheduleRecord]) -> list[Age]:
    """Return one age for each expected disk and target, the oldest first."""
    enrolled = await followed(client, ScheduleKeys(client.catalog.keys).members, Member)
    if not enrolled and not any(each.backup for each in schedules.values()):
        return []
    disks = await client.catalog.vdis.all()
    names = {disk.id: name for name, disk, _ in disks if is_data_disk(name, disk)}
    born = {disk.id: disk.created for _, disk, _ in disks}
    taken = {(last.target, last.vdi): last.created for last in await _last_backups(client)}
    enrolled = [each for each in enrolled if each.vdi in names]
    standbys = {name: one for name, one in schedules.items() if one.standby and not one.promoted}
    following = [
        m
        for m in enrolled
        if m.received and m.schedule in standbys and standbys[m.schedule].matches(names[m.vdi])
    ]
    received = _received(standbys, following, names)
    # After a failback the other site backs them up, and this one's schedule rests.
    theirs = {each.vdi for each in following}
    covered = list(_covered(schedules, names, born, taken))
    ranked = sorted(covered, key=lambda each: (schedules[each.schedule].paused, each.deadline))
    ranked = [a for a in ranked if not (schedules[a.schedule].paused and a.vdi in theirs)]
    still = {(each.schedule, each.vdi) for each in covered}
    left = [m for m in enrolled if m.vdi not in theirs and (m.schedule, m.vdi) not in still]
    promoted = {name for name, each in schedules.items() if each.promoted}
    ours = {each.vdi for each in enrolled if each.received and each.schedule in promoted}
    left = [m for m in left if not (m.is_released or (m.received and m.vdi in ours))]
    found: dict[tuple[str, int], Age] = {}
    for each in (*ranked, *received, *_dropped(schedules, left, names, taken)):
        found.setdefault((each.target, each.vdi), each)
    return sorted(found.values(), key=lambda each: (each.taken, each.name))


async def failures(
    client: Client | Session, measured: Iterable[Age], now: float
) -> list[tuple[str, LastBackup]]:
    """Return the failed last backups that no age speaks for, with the names of their disks."""
    told = {(a.target, a.vdi) for a in measured if not a.is_dropped or a.is_overdue(now)}
    failed = [each for each in await _last_backups(client) if each.error]
    failed = [each for each in failed if (each.target, each.vdi) not in told]
    names = {disk.id: name for name, disk, _ in await client.catalog.vdis.all()} if failed else {}
    return [(names[each.vdi], each) for each in failed if each.vdi in names]


async def _last_backups(client: Client | Session) -> list[LastBackup]:
    return await followed(client, client.catalog.keys.backups, LastBackup)


def _covered(
    schedules: Mapping[str, ScheduleRecord],
    names: Mapping[int, str],
    born: Mapping[int, float],
    taken: Mapping[tuple[str, int], float],
) -> Iterator[Age]:
    sending = {name: each for name, each in schedules.items() if each.backup}
    matches = _matches(tuple(each.patterns for each in sending.values()), tuple(names.items()))
    for (name, schedule), ids in zip(sending.items(), matches, strict=True):
        deadline = schedule.deadlines()
        for vdi in ids:
            last = taken.get((schedule.backup, vdi), 0.0)
            start = last or max(born[vdi], schedule.since)
            yield Age(
                names[vdi], vdi, schedule.backup, name, last, deadline(start), counts_from=start
            )


@lru_cache(maxsize=1)
def _matches(patterns: tuple[str, ...], disks: tuple[tuple[int, str], ...]) -> list[list[int]]:
    """Return the ids for each schedule's patterns. Alerts ask every few seconds."""
    return [
        [vdi for vdi, name in disks if schedule.matches(name)]
        for schedule in map(ScheduleRecord, patterns)
    ]


def _received(
    standbys: Mapping[str, ScheduleRecord], following: Sequence[Member], names: Mapping[int, str]
) -> Iterator[Age]:
    for each in following:
        if not each.is_released:
            name, deadline = names[each.vdi], each.received + standbys[each.schedule].max_lag_s
            yield Age(name, each.vdi, each.target, each.schedule, each.received, deadline)


def _dropped(
    schedules: Mapping[str, ScheduleRecord],
    left: Iterable[Member],
    names: Mapping[int, str],
    taken: Mapping[tuple[str, int], float],
) -> Iterator[Age]:
    for each in sorted(left, key=lambda each: -each.received):
        last = max(each.received, taken.get((each.target, each.vdi), 0.0))
        is_removed = each.schedule not in schedules
        if last or not is_removed:
            # Whoever removes a schedule knows of it, and gets time to add another.
            deadline = last + MAX_LAG_S if is_removed else last
            yield Age(names[each.vdi], each.vdi, each.target, each.schedule, last, deadline, True)
