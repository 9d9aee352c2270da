"""What users may do to an existing schedule. As in `changes`, each change is a row of a table."""

from __future__ import annotations

import gc
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING

from console.changes import Desk, Done, Form, Later
from console.schedule_form import edited_schedule
from sheepfs.admin.backup.schedules import manage, running
from sheepfs.admin.backup.schedules.status import Status
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.runtime.feedback import note

if TYPE_CHECKING:
    from sheepfs.cluster.holder_requests import OnProgress


async def edit(desk: Desk, found: Status, form: Form) -> Done:
    """Change a schedule. It keeps its snapshots, its backups and its history."""
    new = edited_schedule(found.schedule, form)
    await manage.add(desk.client, found.name, new, replace_ok=True)
    return Done(f"changed the schedule {found.name}")


async def pause(desk: Desk, found: Status, form: Form) -> Done:
    """Start no more runs."""
    if host := (await manage.pause(desk.client, found.name)).running_on:
        note(f"the run that has started on {host} continues")
    return Done(f"paused the schedule {found.name}")


async def resume(desk: Desk, found: Status, form: Form) -> Done:
    """End a pause, but not a promotion: VMs may be using a promoted standby's disks."""
    if found.schedule.promoted:
        raise UsageError(
            f"{found.name} was promoted, so VMs may be using its disks. To make it a standby"
            f" again, run `sheepctl schedule resume {found.name}`"
        )
    await manage.resume(desk.client, found.name)
    return Done(f"resumed the schedule {found.name}")


async def run(desk: Desk, found: Status, form: Form) -> Later:
    """Run a schedule once, even if it is paused."""

    async def do(_: OnProgress) -> Done:
        gc.collect()  # The errors of earlier backups hold their packs in cycles.
        ended = await running.run_now(desk.client, found.name)
        if ended.errors:
            (what, why), *others = ended.errors.items()
            more = " (the schedule's page lists more errors)" if others else ""
            raise TerminalError(f"{what}: {why}{more}")
        if ended.warnings:
            note("the schedule's page lists warnings")
        disks = f"{ended.disks} disk{'' if ended.disks == 1 else 's'}"
        return Done(f"ran the schedule {found.name} for {disks}")

    moves_data = bool(found.schedule.backup or found.schedule.standby)
    return Later(
        f"running the schedule {found.name}", do, is_backup=moves_data, is_alone=moves_data
    )


async def delete(desk: Desk, found: Status, form: Form) -> Done:
    """Delete a schedule, and stop its run."""
    await manage.remove(desk.client, found.name)
    return Done(
        f"deleted the schedule {found.name}: its snapshots and backups stay", path="/backups"
    )


OF_SCHEDULES: Mapping[str, Callable[[Desk, Status, Form], Awaitable[Done | Later]]] = {
    "edit": edit,
    "pause": pause,
    "resume": resume,
    "run": run,
    "delete": delete,
}
