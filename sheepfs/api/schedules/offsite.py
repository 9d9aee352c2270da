"""The steps of a run that use a backup target: sending to it, or applying what it has."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace

import trio

from sheepfs.api import vdis
from sheepfs.api.backups import following, restoring, sending, targets
from sheepfs.api.backups.points import Point
from sheepfs.api.client import Client
from sheepfs.api.records import SnapshotInfo
from sheepfs.api.schedules import members
from sheepfs.api.schedules.outcome import Outcome
from sheepfs.api.schedules.records import RunRecord, ScheduleRecord
from sheepfs.api.schedules.taking import BACKED_UP
from sheepfs.api.schedules.upkeep import Upkeep
from sheepfs.core.errors import UnreachableError

LIST_S = 120.0
"""A promotion must not wait long for a target that was lost with the other site."""
_OPENING, _PRUNING = object(), object()
"""Work that one run does at a time, so that runs do not pile up at a target that hangs."""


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
    target, step = schedule.backup, target_step(schedule.backup)
    if not outcome.may_start(_OPENING):
        return
    due = [each for each in taken if each.record.attributes.get(BACKED_UP) != target]
    due = [each for each in due if outcome.may_start(each.vdi_id)]
    work = [one for each in due for one in (each.id, each.vdi_id, each.vdi_name)]
    async with AsyncExitStack() as stack:
        release, opened = stack.enter_context(outcome.reserve(_OPENING, *work)), None
        with outcome.step(step):
            opened = await stack.enter_async_context(targets.opened(client, target))
        if opened is None:
            return
        repository = opened
        disks = {each.vdi_id for each in taken}
        upkeep = Upkeep(client, repository, name, schedule, run or RunRecord(), outcome, disks)
        inventory = upkeep.inventory
        # First, so that this run's points do not build on what it finds.
        with outcome.step(step):
            await upkeep.before()
        release(_OPENING)

        async def send(each: SnapshotInfo) -> None:
            with outcome.step(each.vdi_name):
                # Its disk may have been renamed; a search by id would list all snapshots.
                siblings = await client.catalog.snapshots.of(each.vdi_id)
                file = {one.record.id: one.file for one in siblings}.get(each.id, each.id)
                await sending.back_up(client, repository, file, schedule=name, inventory=inventory)
                await _mark(client, each, target)
            release(each.id, each.vdi_id, each.vdi_name)

        await outcome.transfers.each(send, sorted(due, key=lambda each: each.allocated))
        # Also after failures: the target may be full.
        if outcome.may_start(_PRUNING):
            with outcome.reserve(_PRUNING), outcome.step(step):
                await upkeep.after(step)


async def _mark(client: Client, snapshot: SnapshotInfo, target: str) -> None:
    await client.catalog.snapshots.update(
        snapshot.vdi_id,
        snapshot.tag,
        lambda old: replace(old, attributes=old.attributes | {BACKED_UP: target}),
    )
    client.on_change()


async def apply(
    client: Client,
    schedule: ScheduleRecord,
    outcome: Outcome,
    list_s: float = float("inf"),
    name: str = "",
) -> None:
    """Bring each matching disk up to its newest backup, unless this cluster made that.

    Args:
        name: of the schedule, to record what each disk has received.
    """
    target, step = schedule.standby, target_step(schedule.standby)
    known = {m.vdi: m.received for m in await members.list_all(client) if m.schedule == name}
    points: dict[str, Point] = {}
    current: dict[str, float] = {}
    if not outcome.may_start(step):
        return

    async def update(disk: str) -> None:
        with outcome.step(disk):
            # Reading every disk every few minutes would cost too much: scrubs do it.
            await restoring.update(client, repository, points[disk], deep=False)
            current[disk] = taken = points[disk].created
            vdi = (await vdis.get(client, disk)).id
            if name and known.get(vdi) != taken:
                await members.change(client, [members.Member(name, vdi, target, taken)])
        release(disk)

    async with AsyncExitStack() as stack:
        with outcome.step(step):
            with trio.move_on_after(list_s) as listing:
                repository = await stack.enter_async_context(targets.opened(client, target))
                points = await following.newest_points(repository)
            if listing.cancelled_caught:
                raise UnreachableError(f"no answer within {list_s:g} s")
        cluster = client.session.config.cluster
        theirs = [d for d in sorted(points) if schedule.matches(d) and points[d].cluster != cluster]
        due = list(filter(outcome.may_start, theirs))
        with outcome.reserve(*due) as release:
            await outcome.transfers.each(update, due)
    await members.enrol(client, ())
    outcome.disks = len(current)
    if not outcome.errors:
        outcome.as_of = max([outcome.as_of, *current.values()])
        if not theirs:
            outcome.notes.append(f"{schedule.standby} has no matching backup of another cluster")


async def settle(client: Client, schedule: ScheduleRecord, outcome: Outcome) -> list[str]:
    """Clear up after updates that were cut short; return the matching disks."""
    names = [disk.name for disk in await vdis.list_all(client) if schedule.matches(disk.name)]
    for name in names:
        with outcome.step(name):
            await restoring.settle(client, name)
    return names
