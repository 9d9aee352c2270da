"""The steps of a run that use a backup target: sending to it, or applying what it has."""

from __future__ import annotations

import gc
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace

import trio

from sheepfs.api import vdis
from sheepfs.api.backups import following, history, restoring, sending, targets
from sheepfs.api.backups.points import Point
from sheepfs.api.client import Client
from sheepfs.api.records import SnapshotInfo
from sheepfs.api.schedules import members
from sheepfs.api.schedules.outcome import Outcome
from sheepfs.api.schedules.records import RunRecord, ScheduleRecord
from sheepfs.api.schedules.taking import BACKED_UP
from sheepfs.api.schedules.upkeep import Upkeep
from sheepfs.core.errors import UnreachableError
from sheepfs.tasks import plain_errors

LIST_S = 120.0
"""A promotion must not wait long for a target that was lost with the other site."""
_OPENING, _PRUNING = object(), object()
"""Work that one run does at a time, so that runs do not pile up at a target that hangs."""
_Reserved = tuple[SnapshotInfo, Callable[..., None]]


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
    expected: Collection[int] = (),
    more: Callable[[], Awaitable[Sequence[SnapshotInfo]]] | None = None,
) -> None:
    """Verify a share of the schedule's backups, back up a run's snapshots, then prune.

    Args:
        expected: the ids of disks whose snapshots may still come.
        more: waits for some of those, and returns none at the end.
    """
    target, step = schedule.backup, target_step(schedule.backup)
    based = {e.vdi for e in await history.all_last(client) if e.target == target and e.point}
    if not outcome.may_start(_OPENING):
        return

    def reserve(some: Sequence[SnapshotInfo]) -> list[_Reserved]:
        return [
            (each, stack.enter_context(outcome.reserve(each.id, each.vdi_id, each.vdi_name)))
            for each in sorted(some, key=lambda each: (each.vdi_id not in based, each.allocated))
            if each.record.attributes.get(BACKED_UP) != target and outcome.may_start(each.vdi_id)
        ]

    async def send(reserved: _Reserved) -> None:
        each, release = reserved
        with outcome.step(each.vdi_name):
            file = await _present_name(client, each)
            await sending.back_up(client, opened, file, schedule=name, inventory=upkeep.inventory)
            await _mark(client, each, target)
        release(each.id, each.vdi_id, each.vdi_name)
        _free_if_failed(outcome, each.vdi_name)

    async with AsyncExitStack() as stack:
        due, repository = reserve(taken), None
        with outcome.reserve(_OPENING):
            with outcome.step(step):
                repository = await stack.enter_async_context(targets.opened(client, target))
            if repository is None:
                return
            opened, disks = repository, {*expected, *(each.vdi_id for each in taken)}
            upkeep = Upkeep(client, opened, name, schedule, run or RunRecord(), outcome, disks)
            # First, so that this run's points do not build on what it finds.
            with outcome.step(step):
                await upkeep.before()
        with plain_errors():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(outcome.transfers.each, send, due)
                with outcome.step("cluster"):
                    while more and (late := await more()):
                        nursery.start_soon(outcome.transfers.each, send, reserve(late))
        # Also after failures: the target may be full.
        if outcome.may_start(_PRUNING):
            with outcome.reserve(_PRUNING), outcome.step(step):
                await upkeep.after(step)


def _free_if_failed(outcome: Outcome, disk: str) -> None:
    """Its error holds packs in a cycle, and the collector counts objects, not bytes."""
    if disk in outcome.errors:
        gc.collect()


async def _present_name(client: Client, snapshot: SnapshotInfo) -> str | int:
    """Its disk may have been renamed; a search by id would list all snapshots."""
    siblings = await client.catalog.snapshots.of(snapshot.vdi_id)
    return {each.record.id: each.file for each in siblings}.get(snapshot.id, snapshot.id)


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
    based = set((await client.catalog.names.all()).values())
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
        _free_if_failed(outcome, disk)

    async with AsyncExitStack() as stack:
        with outcome.step(step):
            with trio.move_on_after(list_s) as listing:
                repository = await stack.enter_async_context(targets.opened(client, target))
                points = await following.newest_points(repository)
            if listing.cancelled_caught:
                raise UnreachableError(f"no answer within {list_s:g} s")
        cluster = client.session.config.cluster
        theirs = [d for d in sorted(points) if schedule.matches(d) and points[d].cluster != cluster]
        due = sorted(filter(outcome.may_start, theirs), key=lambda disk: disk not in based)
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
