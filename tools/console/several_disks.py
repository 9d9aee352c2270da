"""One change for all the disks that a user has ticked in the list.

Always holds:
- Only changes that lose nothing are offered, so a wrong tick does no harm.
- The disks take turns, and the failure of one does not stop the others.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING

from console.changes import (
    Desk,
    Done,
    Form,
    Later,
    NamedDisk,
    backing_up,
    explain,
    find_disk,
    number_in,
    snapshot,
    tell,
)
from sheepfs.admin.backup.schedules import manual
from sheepfs.admin.backup.schedules.status import summary
from sheepfs.admin.backup.targets import sending, targets
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.base.text import some_of
from sheepfs.admin.disks import snapshots
from sheepfs.core.errors import TerminalError, UsageError

if TYPE_CHECKING:
    from sheepfs.cluster.holder_requests import OnProgress


async def change_several(desk: Desk, user: str, form: Form) -> Later:
    """Snapshot or back up disks. The form's `what` is `snapshot`, or `backup/TARGET`."""
    what, _, target = form.get("what", "").partition("/")
    if what == "backup":
        await targets.get(desk.client, target)
    elif what != "snapshot" or target:
        raise UsageError("the console does not know how to do that")
    ticked = {number_in(form, field) for field in form if field.startswith("disk")}
    if not ticked:
        raise UsageError("tick at least one disk")
    disks = [await find_disk(desk.session, vdi) for vdi in sorted(ticked)]
    names = some_of([disk.name for disk in disks])

    async def do(on_progress: OnProgress) -> Done:
        if target:
            await _back_up_all(desk, user, disks, target, on_progress)
        else:
            await _snapshot_all(desk, user, disks, on_progress)
        return Done(f"backed up {names} to {target}" if target else f"took snapshots of {names}")

    doing = f"backing up {names} to {target}" if target else f"taking snapshots of {names}"
    return Later(doing, do, is_backup=bool(target))


async def _snapshot_all(
    desk: Desk, user: str, disks: Sequence[NamedDisk], on_progress: OnProgress
) -> None:
    form, named = {"tag": snapshots.default_tag()}, {disk.name: disk for disk in disks}
    await _in_turn(user, named, lambda name, _: snapshot(desk, named[name], form), on_progress)


async def _back_up_all(
    desk: Desk, user: str, disks: Sequence[NamedDisk], target: str, on_progress: OnProgress
) -> None:
    """Back up disks in one run, which snapshots those of a VM at one instant."""
    client, ids = desk.client, [disk.record.id for disk in disks]
    named = [VdiInfo.of(disk.name, disk.record) for disk in disks]
    url = (await targets.get(client, target)).url

    async def send(name: str, on_disk: OnProgress) -> Done:
        with backing_up(url, on_disk):
            await run.back_up(run.items[name])
        return Done(f"backed up {name} to {target}")

    async with (
        sending.opened_for(client, target, ids, targets.opened(client, target)) as repository,
        manual.prepared(client, repository, named, full=False) as run,
    ):
        await _in_turn(user, run.items, send, on_progress)


async def _in_turn(
    user: str,
    disks: Collection[str],
    change: Callable[[str, OnProgress], Awaitable[Done]],
    on_progress: OnProgress,
) -> None:
    """Change each of the disks with these names. Raises TerminalError: some failed."""

    def advance(finished: int, done: int, total: int) -> None:
        on_progress(100 * finished + 100 * done // max(total, 1), 100 * len(disks))

    failures: dict[str, str] = {}
    changed: list[Done] = []
    try:
        for finished, disk in enumerate(disks):
            advance(finished, 0, 0)
            try:
                changed.append(await change(disk, partial(advance, finished)))
            except Exception as raised:
                failures[disk] = explain(raised)
    finally:
        # The job itself records only a complete success.
        if 0 < len(changed) < len(disks):
            tell(user, Done(some_of([each.text for each in changed])))
    if failures:
        done = f"{len(changed)} of {len(disks)} disks are done"
        raise TerminalError(f"{done}. {summary(failures, most=10)}")
