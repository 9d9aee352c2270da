"""Taking a run's snapshots, and finding those of a schedule.

Always holds:
- A snapshot belongs to a schedule only while `MADE_BY` has that schedule's name and the snapshot's
  own tag. So one that was renamed, or made by hand under a similar tag, is never deleted.
- A snapshot that is less consistent than asked for says why, in `FLAW`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import takewhile

import trio

from sheepfs.api import snapshots
from sheepfs.api.client import Client
from sheepfs.api.records import SnapshotInfo, VdiInfo
from sheepfs.api.schedules.lanes import Lanes
from sheepfs.api.schedules.outcome import Outcome, reason
from sheepfs.api.schedules.records import ScheduleRecord
from sheepfs.cluster.birth import Birth
from sheepfs.cluster.group_snapshots import Wanted
from sheepfs.core.errors import SheepError
from sheepfs.core.vm_sets import VM_SET, VmSet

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
        marks[VM_SET] = VmSet(tuple(disk.id for disk in disks)).encode()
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
