"""The steps of a run that use a backup target: sending to it, or applying what it has."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from sheepfs.api import vdis
from sheepfs.api.attributes import edit_attributes
from sheepfs.api.backups import pruning, restoring, sending, targets, verifying
from sheepfs.api.backups.inventory import Inventory
from sheepfs.api.backups.points import Point
from sheepfs.api.backups.repository import Repository
from sheepfs.api.backups.store import DeniedError
from sheepfs.api.client import Client
from sheepfs.api.records import SnapshotInfo
from sheepfs.api.schedules.outcome import MAX_REASON, Outcome
from sheepfs.api.schedules.records import RunRecord, ScheduleRecord
from sheepfs.api.schedules.status import summary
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
    run: RunRecord | None = None,
) -> None:
    """Verify a share of the schedule's backups, back up a run's snapshots, then prune."""
    target, mark = schedule.backup, {BACKED_UP: schedule.backup}
    cluster = client.session.config.cluster
    with outcome.step(target_step(target)):
        async with targets.opened(client, target) as repository:
            audit, inventory = _Audit(repository, outcome), Inventory(repository)
            # First, so that this run's points do not build on what it finds.
            with outcome.step(target_step(target)):
                await audit.verify(cluster, name, schedule, run or RunRecord())
            for each in taken:
                if each.record.attributes.get(BACKED_UP) != target:
                    with outcome.step(each.vdi_name):
                        await sending.back_up(
                            client, repository, each.id, schedule=name, inventory=inventory
                        )
                        await edit_attributes(client, [each.id], lambda old: old | mark)
            # Also after failures: the target may be full.
            with outcome.step(target_step(target)):
                await _prune(repository, cluster, name, schedule, outcome)
            await audit.report(inventory)


async def _prune(
    repository: Repository, cluster: str, name: str, schedule: ScheduleRecord, outcome: Outcome
) -> None:
    if keep := schedule.retention():
        period = schedule.calendar().format
        try:
            await pruning.prune(repository, keep, schedule=name, cluster=cluster, period=period)
        except DeniedError:
            outcome.notes.append(f"not pruned: the credentials of {schedule.backup} cannot delete")


class _Audit:
    """Looks for damage in the points that a schedule had before this attempt."""

    def __init__(self, repository: Repository, outcome: Outcome) -> None:
        self._repository = repository
        self._outcome = outcome
        self._points: list[Point] | None = None
        self._damaged: dict[str, str] = {}

    async def verify(
        self, cluster: str, name: str, schedule: ScheduleRecord, run: RunRecord
    ) -> None:
        """Read the run's share back, unless an earlier attempt has."""
        listing = await self._repository.listing()
        points, unreadable = await self._repository.read_points(listing, listing.finished)
        self._damaged = {backup: str(error) for backup, error in unreadable.items()}
        self._points = [
            point
            for point in points
            if point.cluster == cluster
            and (point.schedule == name or (not point.schedule and schedule.matches(point.name)))
        ]
        if schedule.verify_every_s and run.verified_by != run.tag:
            share = schedule.calendar().interval_s / schedule.verify_every_s
            self._outcome.verified_to = await verifying.verify_share(
                self._repository, self._points, share, run.verified_to
            )

    async def report(self, inventory: Inventory) -> None:
        """Record which of those that are still listed are damaged, whoever has found it."""
        if self._points is None:
            return
        for point in self._points if await inventory.marked() else ():
            if damage := await inventory.damage(point):
                self._damaged[point.id] = f"{point}: {min(damage[min(damage)].values())}"
        listed = (await self._repository.listing()).finished if self._damaged else {}
        left = {backup: why for backup, why in sorted(self._damaged.items()) if backup in listed}
        self._outcome.damage = ""
        if left:
            text = f"{self._repository.name} has damaged points ({len(left)})"
            self._outcome.notes.append(text)
            self._outcome.damage = f"{text}: {summary(left, 1)}"[:MAX_REASON]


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
