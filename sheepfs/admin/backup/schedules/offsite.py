"""The steps of a run that use a backup target: sending to it, or applying what it has."""

from __future__ import annotations

import gc
import math
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Hashable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import trio

from sheepfs.admin.backup.schedules import expiry, members
from sheepfs.admin.backup.schedules.outcome import Outcome
from sheepfs.admin.backup.schedules.records import RunRecord, ScheduleRecord
from sheepfs.admin.backup.schedules.taking import BACKED_UP, made_by
from sheepfs.admin.backup.schedules.upkeep import Upkeep
from sheepfs.admin.backup.targets import (
    catalogue,
    choosing,
    followed_disks,
    following,
    history,
    restoring,
    sending,
    targets,
)
from sheepfs.admin.backup.targets.obstacles import how_to_name
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.received_sets import Received, ReceivedSet, mark_of
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sets import is_shared, old_state_warning
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo
from sheepfs.admin.base.text import command
from sheepfs.admin.disks import vdis
from sheepfs.admin.transfer.access import Access
from sheepfs.core.errors import UnreachableError
from sheepfs.metadata.vm_sets import VmSet, is_state_disk
from sheepfs.runtime.tasks import plain_errors

LIST_S = 120.0
"""A promotion must not wait long for a target that was lost with the other site."""
_OPENING, _PUBLISHING, _PRUNING = object(), object(), object()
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
    """Verify a share of the schedule's backups, back up snapshots, store a catalogue, and prune.

    Args:
        expected: the ids of disks whose snapshots may still come.
        more: waits for some of those, and returns none at the end.
    """
    target, step = schedule.backup, target_step(schedule.backup)
    based = {e.vdi for e in await history.all_last(client) if e.target == target and e.point}
    # Only the schedule's own runs expire its snapshots. They spare these, and all reserved ones.
    spared = expiry.bases_among(await made_by(client, name, schedule))
    if not outcome.may_start(_OPENING):
        return

    def reserve(some: Sequence[SnapshotInfo]) -> list[_Reserved]:
        return [
            (each, stack.enter_context(outcome.reserve(*_work_of(each))))
            for each in _snapshots_to_send(some, target, based, outcome)
        ]

    async def send(reserved: _Reserved) -> None:
        each, release = reserved
        spared.add(each.id)
        with outcome.step(each.vdi_name):
            # The snapshot is looked up by its id, because its disk may have been renamed.
            client.catalog.snapshots.remember(each.record)
            await sending.back_up(
                client, opened, each.id, schedule=name, inventory=upkeep.inventory, spared=spared
            )
            await _mark(client, each, target)
        release(*_work_of(each))
        _free_if_failed(outcome, each.vdi_name)

    async with AsyncExitStack() as stack:
        due, repository = reserve(taken), None
        with outcome.reserve(_OPENING):
            with outcome.step(step):
                repository = await stack.enter_async_context(targets.opened(client, target))
            if repository is None:
                return
            opened, disks = repository, {*expected, *(each.vdi_id for each in taken)}
            opened.shares_listing = True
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
        opened.shares_listing = False
        await _publish_and_prune(client, opened, upkeep, outcome, step)


def _snapshots_to_send(
    snapshots: Sequence[SnapshotInfo], target: str, based: set[int], outcome: Outcome
) -> Iterator[SnapshotInfo]:
    """Yield those that may start now. Reserve each one before asking for the next.

    Args:
        based: the ids of the disks that have a backup at the target. These go first.
    """

    def is_in_step(snapshot: SnapshotInfo) -> bool:
        """Slow disks of one VM would otherwise send alternate runs, and complete no set."""
        vm_set = VmSet.of(snapshot.record.attributes)
        if not (vm_set and vm_set.vm) or vm_set in outcome.busy:
            return True
        return all(map(outcome.may_start, based.intersection(vm_set.data_disks)))

    in_step = filter(is_in_step, snapshots)
    for each in sorted(in_step, key=lambda each: (each.vdi_id not in based, each.allocated)):
        if each.record.attributes.get(BACKED_UP) != target and outcome.may_start(each.vdi_id):
            yield each


def _work_of(snapshot: SnapshotInfo) -> list[Hashable]:
    """Return what the backup of a snapshot reserves. `Upkeep` spares the sets among that."""
    vm_set = VmSet.of(snapshot.record.attributes)
    return [snapshot.id, snapshot.vdi_id, snapshot.vdi_name, *([vm_set] if vm_set else [])]


async def _publish_and_prune(
    client: Client, repository: Repository, upkeep: Upkeep, outcome: Outcome, step: str
) -> None:
    if outcome.may_start(_PUBLISHING):
        with outcome.reserve(_PUBLISHING), outcome.step(step):
            await finish_run(client, repository)
    # Also after failures: the target may be full.
    if outcome.may_start(_PRUNING):
        with outcome.reserve(_PRUNING), outcome.step(step), repository.caching_manifests():
            await upkeep.after(step)
            repository.check_not_archived()


async def finish_run(client: Client, repository: Repository) -> None:
    """Store the catalogue of a run of backups. Raises SheepError, also for archived objects."""
    await catalogue.publish(client, repository, await members.given_up(client))
    repository.check_not_archived()


def _free_if_failed(outcome: Outcome, disk: str) -> None:
    """Its error holds packs in a cycle, and the collector counts objects, not bytes."""
    if disk in outcome.errors:
        gc.collect()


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
    """Follow the renames, deletions and newest backups of other clusters' matching disks.

    Args:
        list_s: how long opening the target may take. With such a limit, the updates also end once
            the target has been silent for `LIST_S`.
        name: of the schedule, to record what each disk has received.
    """
    target, step = schedule.standby, target_step(schedule.standby)
    known = {m.vdi: m for m in await members.list_all(client) if m.schedule == name}
    points: dict[str, Point] = {}
    marks: dict[str, str] = {}
    current: dict[str, float] = {}
    if not outcome.may_start(step):
        return

    async def update(disk: str) -> None:
        point = points[disk]
        # Reading every disk every few minutes would cost too much: scrubs do it.
        await restoring.update(client, repository, point, deep=False, of_set=marks[disk])
        current[disk] = point.created
        vdi = (await vdis.get(client, disk)).id
        received = members.Member(name, vdi, target, point.created, disk in released, point.id)
        await _record_received(client, received, known.get(vdi))

    async with AsyncExitStack() as stack:
        stack.enter_context(plain_errors())
        access = Access(
            await stack.enter_async_context(client.connect()), exact_names=True, deep=False
        )
        nursery = await stack.enter_async_context(trio.open_nursery())
        based: set[str] = set()
        follower, ended = None, list[str]()
        with outcome.step(step):
            repository = await _open_within(list_s, stack, client, target)
            if list_s < math.inf:
                nursery.start_soon(_cancel_if_lost, repository, outcome, step, nursery.cancel_scope)
            repository.shares_listing = True
            follower, points, marks = await _follow_catalogue(
                access, repository, schedule, outcome, known
            )
            based = set((await client.catalog.names.all()).values())
            repository.check_not_archived()
        released = _released(schedule, points)
        await _update_due(update, points, marks, based, outcome, stack)
        ended = await follower.delete_replaced(current) if follower else []
        nursery.cancel_scope.cancel()
    await members.enrol(client, ())
    if any(marks.values()):
        async with _received(client, name) as received:
            await received.delete_outdated(outcome.busy)
            await received.forget_sets(ended)
    _summarize(outcome, target, current, has_matches=bool(points))


async def _open_within(
    limit_s: float, stack: AsyncExitStack, client: Client, target: str
) -> Repository:
    with trio.move_on_after(limit_s):
        return await stack.enter_async_context(targets.opened(client, target))
    raise UnreachableError(f"no answer within {limit_s:.0f} s")


def _released(schedule: ScheduleRecord, points: Mapping[str, Point]) -> set[str]:
    """Return the disks that are not missed once their VMs do without them."""
    unused = members.out_of_use(points.values())
    joined = {disk for disk in points if not (schedule.matches(disk) or is_state_disk(disk))}
    return joined | {disk for disk, point in points.items() if point.id in unused}


async def _update_due(
    update: Callable[[str], Awaitable[None]],
    points: Mapping[str, Point],
    marks: Mapping[str, str],
    based: set[str],
    outcome: Outcome,
    stack: AsyncExitStack,
) -> None:
    """Reserve and update the disks that may start now. The `based` ones exist, and go first."""

    async def update_and_release(disk: str) -> None:
        with outcome.step(disk):
            await update(disk)
        releases[disk](*work[disk], marks[disk])
        _free_if_failed(outcome, disk)

    # Also by its original: an earlier run may be fetching it under its former name.
    work = {disk: (disk, ("original", point.disk)) for disk, point in sorted(points.items())}
    due = [disk for disk in work if all(map(outcome.may_start, work[disk]))]
    # Slow disks of one set would otherwise fetch alternate runs, and complete none.
    slow = based.intersection(work).difference(due)
    waiting = {marks[disk] for disk in slow if not is_state_disk(disk)} - {""}
    due = [disk for disk in due if marks[disk] not in waiting]
    due.sort(key=lambda disk: disk not in based)
    releases = {
        disk: stack.enter_context(outcome.reserve(*work[disk], marks[disk])) for disk in due
    }
    await outcome.transfers.each(update_and_release, due)


async def _record_received(client: Client, new: members.Member, old: members.Member | None) -> None:
    if old and old.received == new.received:
        new = replace(new, is_released=new.is_released or old.is_released)
    if new.schedule and old != new:
        await members.change(client, [new])


async def _follow_catalogue(
    access: Access,
    repository: Repository,
    schedule: ScheduleRecord,
    outcome: Outcome,
    known: dict[int, members.Member],
) -> tuple[following.Follower, dict[str, Point], dict[str, str]]:
    """Apply renames and deletions. Also return each disk's point, and the mark of its set."""
    choice = await choosing.read(repository)
    found, sets = choice.catalogue, choice.sets
    joined = followed_disks.beside(found, schedule.matches)
    # No set names a deleted template any more, but its copy has to go too.
    if deleted := {disk.point.name for disk in found.deleted if is_shared(disk.point)}:
        names = await access.connection.catalog.names.all()
        joined |= deleted.intersection(names.get(m.vdi) for m in known.values() if m.is_released)

    def matches(name: str) -> bool:
        return name in joined or schedule.matches(name)

    outcome.passed_over = {
        name: f"{choice.passed_over[name]}. To take it all the same: "
        + command("sheepctl backup restore --update", repository.name, point.id)
        for name, point in choice.waiting.items()
        if point.cluster != access.cluster
        if schedule.matches(name) or (name in joined and not is_state_disk(name))
    }
    if waiting := sorted(outcome.passed_over):
        more = f" (and {len(waiting) - 1} more)" if waiting[1:] else ""
        outcome.notes.append(f"{waiting[0]}{more}: {choice.passed_over[waiting[0]]}")
    follower = following.Follower(access, repository, matches, outcome)
    points = await follower.arrange(found, known)
    _report_obstacles(choice, points, matches, access.cluster, repository.name, outcome)
    points = {name: point for name, point in points.items() if point.disk not in choice.stopped}
    covered = {point.id for name, point in found.current.items() if matches(name)}
    marks = {name: mark_of(p, sets, covered, choice.gaps(p)) for name, p in points.items()}
    return follower, points, marks


def _report_obstacles(
    choice: choosing.Choice,
    points: Mapping[str, Point],
    matches: Callable[[str], bool],
    cluster: str,
    target: str,
    outcome: Outcome,
) -> None:
    """Record an error for each disk that gets no update, because a newer backup is of no use."""
    stopped = {
        each.name or f"point {each.id}": each
        for each in choice.obstacles.alone()
        if (not each.name or matches(each.name)) and not each.disk.startswith(f"{cluster}/")
    }
    stopped |= {
        name: choice.stopped[p.disk] for name, p in points.items() if p.disk in choice.stopped
    }
    for name, obstacle in stopped.items():
        with outcome.step(name):
            raise obstacle.error(how_to_name(target))
    outcome.notes += choice.obstacles.verdict.warnings(points.values())


@asynccontextmanager
async def _received(client: Client, name: str) -> AsyncIterator[Received]:
    disks = {each.vdi for each in await members.list_all(client) if each.schedule == name}
    async with client.connect() as cluster:
        yield await Received.load(Access(cluster, exact_names=True, deep=False), disks)
    client.on_change()


async def make_whole(client: Client, name: str, outcome: Outcome) -> dict[str, str]:
    """Bring each VM of a standby to one instant. Return for which disks that is impossible."""
    async with _received(client, name) as received:
        await received.make_whole(outcome)
        old = {disk: old_state_warning(vm) for disk, vm in received.without_state().items()}
        old |= {
            disk: f"a disk that VM {vm} shares with other VMs is missing, or of another time"
            for disk, vm in received.without_shared().items()
        }
        return old | {
            disk: f"no backup is here for all disks of {f'VM {vm}' if vm else 'its set'}, so they"
            " may not match. A disk that the other site has deleted is in the trash"
            for disk, vm in received.broken().items()
        }


async def received_vms(client: Client, name: str) -> list[ReceivedSet]:
    """Return the set that each VM of a standby has, after `make_whole`."""
    async with _received(client, name) as received:
        return received.vms()


async def followed(client: Client, schedule: ScheduleRecord, name: str) -> list[str]:
    """Return a standby's disks: those that match, and those that have joined their VMs."""
    own = {m.vdi for m in await members.list_all(client) if m.schedule == name and m.is_released}
    joined = [disk for vdi, disk in (await client.catalog.names.all()).items() if vdi in own]
    return sorted({*joined, *(disk.name for disk in await members.covered(client, schedule))})


def _summarize(
    outcome: Outcome, target: str, current: dict[str, float], *, has_matches: bool
) -> None:
    """Record a run's result. `current` has the time of each up-to-date disk's backup."""
    outcome.disks = len(current)
    if not outcome.errors:
        outcome.as_of = max([outcome.as_of, *current.values()])
        if not (has_matches or outcome.has_skipped):
            outcome.notes.append(f"{target} has no matching backup of another cluster")


async def _cancel_if_lost(
    repository: Repository, outcome: Outcome, step: str, scope: trio.CancelScope
) -> None:
    """End the updates once the target has been silent for `LIST_S`, and record that."""
    while repository.silent_s < LIST_S:
        left_s = LIST_S - repository.silent_s
        await trio.sleep(max(left_s, LIST_S / 100))
    outcome.errors[step] = f"no answer within {LIST_S:g} s"
    scope.cancel()


async def settle(
    client: Client, schedule: ScheduleRecord, outcome: Outcome, name: str = ""
) -> list[str]:
    """Clear up after the updates of the standby `name` that were cut short; return its disks."""
    names = await followed(client, schedule, name)
    states = filter(is_state_disk, (await client.catalog.names.all()).values())
    for disk in sorted({*names, *states}):
        with outcome.step(disk):
            await restoring.settle(client, disk)
    return names
