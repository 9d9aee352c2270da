"""Taking a run's snapshots, and finding those of a schedule.

Always holds:
- A snapshot belongs to a schedule only while `MADE_BY` has that schedule's name and the snapshot's
  own tag. So one that was renamed, or made by hand under a similar tag, is never deleted.
- A snapshot that is less consistent than asked for says why, in `FLAW`.
- Each attempt gives its sets new ids, so snapshots of different instants never share one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile

import trio

from sheepfs.admin.backup.schedules.lanes import Lanes
from sheepfs.admin.backup.schedules.outcome import Outcome, reason
from sheepfs.admin.backup.schedules.records import ScheduleRecord
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.disks import snapshots
from sheepfs.admin.disks.vdis import Ref
from sheepfs.cluster.birth import Birth
from sheepfs.cluster.group_snapshots import Wanted
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.names import MADE_BY as MADE_BY
from sheepfs.core.names import OWN_TAG
from sheepfs.metadata.vm_sets import VM_SET, VmSet, is_state_disk
from sheepfs.runtime.tasks import sleep_about

FLAW = "sheepfs.schedule-flaw"
BACKED_UP = "sheepfs.schedule-backup"
UNSAVED = "sheepfs.schedule-unsaved"
"""Says why the state of the snapshot's VM was not saved."""
MAX_GROUP = 32
"""The disks of a group wait for each other, and one transaction publishes them."""
GROUP_S = 60.0
"""How long they wait."""
APART = "not taken at the same instant as the other disks of its host"
PARTED = "not taken at the same instant as the other disks of its VM"
AGAIN_S = 2.0
MIN_SHARE = 0.02
"""A schedule with less than this share of all disks reads their snapshots disk by disk."""


@dataclass(frozen=True, slots=True)
class Taker:
    """Takes the snapshots of one run."""

    client: Client
    name: str
    tag: str
    sets: Mapping[int, VmSet] = field(default_factory=dict)
    """By disk. A runner of release 0.5 names none when it asks a host's service."""
    unsaved: Mapping[str, str] = field(default_factory=dict)
    """The value of `UNSAVED`, by `VmSet.vm_key`."""
    is_for_backup: bool = False
    """The schedule backs its snapshots up, so no quota may refuse them."""

    async def together(self, disks: Sequence[VdiInfo], flaw: str = "") -> None:
        """Snapshot disks at one instant, or none of them."""
        ids, wanted = {disk.id for disk in disks}, dict[Ref, Wanted]()
        recorded = sets_to_record(self.sets, ids)
        for disk in disks:
            marks = {MADE_BY: f"{self.name}/{self.tag}", FLAW: flaw}
            if self.is_for_backup:
                marks[OWN_TAG] = self.tag
            if vm_set := recorded.get(disk.id):
                marks |= {VM_SET: vm_set.encode(), UNSAVED: self.unsaved.get(vm_set.vm_key, "")}
                siblings = (*vm_set.disks, *vm_set.shared_written)
                if vm_set.vm and any(v in self.sets and v not in ids for v in siblings):
                    marks[FLAW] = flaw or PARTED
            attributes = {**disk.attributes, **{key: text for key, text in marks.items() if text}}
            wanted[disk.id] = Wanted(self.tag, Birth(attributes=attributes))
        async with self.client.connect() as cluster:
            # The snapshot, and then the backup, look each disk up many times.
            for disk in disks:
                self.client.catalog.vdis.remember(disk.id, disk.name)
                cluster.catalog.vdis.remember(disk.id, disk.name)
        await snapshots.take(self.client, wanted)

    async def somehow(
        self,
        disks: Sequence[VdiInfo],
        flaw: str,
        outcome: Outcome,
        done: Callable[[VdiInfo], None] = lambda _: None,
    ) -> None:
        """Snapshot disks together; if that fails, each alone, so that one cannot stop the rest."""
        states = [disk for disk in disks if is_state_disk(disk.name)]
        data = [disk for disk in disks if disk not in states]
        if len(disks) > 1:
            if not (why := await self._patiently(disks, flaw)):
                for disk in disks:
                    done(disk)
                return
            vm_set = self.sets.get(disks[0].id)
            flaw = f"{PARTED if vm_set and vm_set.vm else APART}: {why}"
        if states and data:
            await self.somehow(data, flaw, outcome, done)
            if all(disk.name in outcome.errors for disk in data):
                return  # A retry can still take the whole set.

        async def alone(disk: VdiInfo) -> None:
            with outcome.step(disk.name):
                await self.together([disk], flaw)
            done(disk)

        await Lanes().each(alone, states or data)

    async def _patiently(self, disks: Sequence[VdiInfo], flaw: str) -> str:
        """Snapshot disks together, or else return why that has failed."""
        try:
            with trio.move_on_after(GROUP_S):
                try:
                    await self.together(disks, flaw)
                except SheepError as error:
                    if error.code != UsageError.code:
                        raise
                    # Two programs hold them. One may be another run, which soon lets go.
                    await sleep_about(AGAIN_S)
                    await self.together(disks, flaw)
                return ""
        except SheepError as error:
            return reason(error)
        return f"no answer within {GROUP_S:g} s"

    async def taken(self, schedule: ScheduleRecord | None = None) -> dict[int, SnapshotInfo]:
        """Return the run's snapshots, by the ids of their disks."""
        made = await made_by(self.client, self.name, schedule)
        return {each.vdi_id: each for each in made if each.tag == self.tag}


def sets_to_record(planned: Mapping[int, VmSet], ids: Collection[int]) -> dict[int, VmSet]:
    """Return the set that each of these disks records if they are snapshotted together now."""
    sets = {planned[vdi] for vdi in ids if vdi in planned}
    shared = {vdi for each in sets if each.vm for vdi in each.left_out if vdi in ids}
    # A shared disk's snapshot has only one id, so all sets that include the disk need that id.
    common, new = VmSet(()).id, {}
    for each in sets:
        disks = (*each.disks, *(vdi for vdi in each.left_out if vdi in shared))
        left_out = tuple(vdi for vdi in each.left_out if vdi not in shared)
        ident = common if shared.intersection(disks) else VmSet(()).id
        new[each] = replace(each, disks=disks, left_out=left_out, id=ident)
    return {vdi: new[planned[vdi]] for vdi in ids if vdi in planned}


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
    """Return at least the snapshots of the disks, also deleted, that a schedule matches, or all.

    Those of their VMs' state disks, and of the disks that have joined their sets, are included.
    """
    names = await client.catalog.names.all() if schedule else {}
    disks = [vdi for vdi, name in names.items() if schedule and schedule.matches(name)]
    if not 0 < len(disks) < MIN_SHARE * len(names):
        return await snapshots.list_all(client)
    found = [each for vdi in disks for each in await snapshots.list_all(client, vdi)]
    sets = [vm_set for each in found if (vm_set := VmSet.of(each.record.attributes))]
    if any(vm_set.shared for vm_set in sets):  # The set of a shared disk does not name its VMs.
        return await snapshots.list_all(client)
    for vdi in sorted({v for each in sets if each.vm for v in each.disks}.difference(disks)):
        found += await snapshots.list_all(client, vdi)
    return found


async def made_by(
    client: Client, name: str, schedule: ScheduleRecord | None = None
) -> list[SnapshotInfo]:
    """Return a schedule's snapshots, oldest first: by id, which no clock can disturb.

    With `schedule`, those of disks that it no longer matches may be left out.
    """
    found = await snapshots_near(client, schedule)
    ours = [each for each in found if each.record.attributes.get(MADE_BY) == f"{name}/{each.tag}"]
    return sorted(ours, key=lambda each: each.id)
