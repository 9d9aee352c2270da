"""The steps of a run that use a backup target: sending to it, or applying what it has."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from sheepfs.api import vdis
from sheepfs.api.attributes import edit_attributes
from sheepfs.api.backups import pruning, restoring, sending, targets
from sheepfs.api.backups.store import DeniedError
from sheepfs.api.client import Client
from sheepfs.api.records import SnapshotInfo
from sheepfs.api.schedules.outcome import Outcome
from sheepfs.api.schedules.records import ScheduleRecord
from sheepfs.api.schedules.taking import BACKED_UP
from sheepfs.core.errors import UnreachableError

LIST_S = 120.0
"""A promotion must not wait long for a target that was lost with the other site."""


def target_step(target: str) -> str:
    """Return under which name the errors of a target itself are recorded."""
    return f"target {target}"


async def back_up(
    client: Client,
    name: str,
    schedule: ScheduleRecord,
    taken: Sequence[SnapshotInfo],
    outcome: Outcome,
) -> None:
    """Back up a run's snapshots, then prune the schedule's backups."""
    target, mark = schedule.backup, {BACKED_UP: schedule.backup}
    with outcome.step(target_step(target)):
        async with targets.opened(client, target) as repository:
            for each in taken:
                if each.record.attributes.get(BACKED_UP) != target:
                    with outcome.step(each.vdi_name):
                        await sending.back_up(client, repository, each.id, schedule=name)
                        await edit_attributes(client, [each.id], lambda old: old | mark)
            # Also after failures: the target may be full.
            if keep := schedule.retention():
                cluster, period = client.session.config.cluster, schedule.calendar().format
                try:
                    await pruning.prune(
                        repository, keep, schedule=name, cluster=cluster, period=period
                    )
                except DeniedError:
                    outcome.notes.append(f"not pruned: the credentials of {target} cannot delete")


async def apply(
    client: Client, schedule: ScheduleRecord, outcome: Outcome, list_s: float = float("inf")
) -> None:
    """Bring each matching disk up to its newest backup, unless this cluster made that."""
    current: dict[str, float] = {}
    with outcome.step(target_step(schedule.standby)), trio.move_on_after(list_s) as listing:
        async with targets.opened(client, schedule.standby) as repository:
            points = restoring.newest(await repository.points())
            listing.deadline = float("inf")
            for disk, point in sorted(points.items()):
                if schedule.matches(disk) and point.cluster != client.session.config.cluster:
                    with outcome.step(disk):
                        # Reading every disk every few minutes would cost too much: scrubs do it.
                        await restoring.update(client, repository, point, deep=False)
                        current[disk] = point.created
    if listing.cancelled_caught:
        with outcome.step(target_step(schedule.standby)):
            raise UnreachableError(f"no answer within {list_s:g} s")
    outcome.disks = len(current)
    if not outcome.errors:
        outcome.as_of = max(current.values(), default=0.0)
        if not current:
            outcome.notes.append(f"{schedule.standby} has no matching backup of another cluster")


async def settle(client: Client, schedule: ScheduleRecord, outcome: Outcome) -> list[str]:
    """Clear up after updates that were cut short; return the matching disks."""
    names = [disk.name for disk in await vdis.list_all(client) if schedule.matches(disk.name)]
    for name in names:
        with outcome.step(name):
            await restoring.settle(client, name)
    return names
