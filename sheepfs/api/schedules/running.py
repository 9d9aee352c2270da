"""One attempt at a run: snapshots, backups and retention, or a standby's updates.

Always holds:
- An attempt does only what its run still lacks, so any host can repeat or finish it.
- A disk that fails does not stop the others.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from dataclasses import replace

from sheepfs.api import attachments, snapshots, vdis
from sheepfs.api.client import Client
from sheepfs.api.records import VdiInfo
from sheepfs.api.schedules import freezing, leases, offsite, planning, taking
from sheepfs.api.schedules.leases import Claim
from sheepfs.api.schedules.outcome import Outcome, reason
from sheepfs.api.schedules.records import RunRecord, ScheduleRecord
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.tasks import for_each

GROUPS_AT_ONCE = 4


async def run_now(client: Client, name: str) -> RunRecord:
    """Run a schedule in this process, even if it is paused, and return how that has ended.

    Raises:
        ClaimedError: it is running.
        VdiNotFoundError: there is no such schedule.
        UsageError: it is a standby that was promoted.
    """
    tags = await _tags(client)

    def plan(schedule: ScheduleRecord, run: RunRecord) -> RunRecord:
        if schedule.promoted:
            raise UsageError(
                f"{name} was promoted; to be a standby again: sheepctl schedule resume {name}"
            )
        return opened(planning.new_run(name, schedule, run, time.time(), tags))

    ended = await _attempt(client, name, plan)
    assert ended is not None
    return ended


async def run_if_due(client: Client, name: str, seen: float | None = None) -> RunRecord | None:
    """Start, finish or retry a run; None if there is nothing to do. Raises as `run_now` does.

    Args:
        seen: see `planning.is_due`.
    """
    tags = await _tags(client)

    def plan(schedule: ScheduleRecord, run: RunRecord) -> RunRecord | None:
        now = time.time()
        if schedule.paused:
            return None
        if planning.is_due(schedule, run, now, seen):
            return opened(planning.new_run(name, schedule, run, now, tags))
        return opened(run) if planning.is_unfinished(run, now) else None

    return await _attempt(client, name, plan)


async def _tags(client: Client) -> set[str]:
    return {each.tag for each in await snapshots.list_all(client)}


def opened(run: RunRecord) -> RunRecord:
    """Return a run's record as an attempt on this host starts."""
    return replace(run, host=socket.gethostname(), started=time.time(), is_open=True)


async def _attempt(client: Client, name: str, plan: leases.Plan) -> RunRecord | None:
    async with leases.leased(client.session.store) as lease:
        held = await leases.claim(client, name, lease, plan)
        if held is None:
            return None
        outcome = Outcome()
        with outcome.step("cluster"):
            async with client.connected() as connected:
                if held.schedule.standby:
                    await offsite.apply(connected, held.schedule, outcome)
                else:
                    await _protect(connected, held, outcome)
        ended = outcome.ending(held.run, time.time())
        await leases.release(client, held, ended)
    return ended


async def _protect(client: Client, held: Claim, outcome: Outcome) -> None:
    name, schedule = held.name, held.schedule
    taker = taking.Taker(client, name, held.run.tag)
    disks = [disk for disk in await vdis.list_all(client) if schedule.matches(disk.name)]
    if not disks:
        outcome.errors["patterns"] = "no disk matches " + schedule.patterns.replace("\n", " ")
    taken = await taker.taken()
    await _snapshot(taker, held, [disk for disk in disks if disk.id not in taken], outcome)
    taken = await taker.taken()
    left = {disk.id for disk in await vdis.list_all(client)}
    for disk in disks:
        # Its snapshot may exist although the answer was lost; or it was deleted meanwhile.
        if disk.id in taken or disk.id not in left:
            outcome.errors.pop(disk.name, None)
    outcome.disks = len(taken)
    for each in taken.values():
        if flaw := each.record.attributes.get(taking.FLAW):
            outcome.warnings[each.vdi_name] = flaw
    if schedule.backup:
        await offsite.back_up(client, name, schedule, list(taken.values()), outcome, held.run)
    await taking.expire(client, name, schedule, outcome)


async def _snapshot(taker: taking.Taker, held: Claim, disks: list[VdiInfo], out: Outcome) -> None:
    """Snapshot the disks that one mount holds together, and the free ones each on its own."""
    users, freeze = await attachments.users(taker.client.catalog), held.schedule.freeze
    by_holder: dict[str, list[VdiInfo]] = {}
    for disk in disks:
        if disk.id in users:
            by_holder.setdefault(users[disk.id], []).append(disk)

    async def take(group: Sequence[VdiInfo]) -> None:
        host, flaw = users.get(group[0].id, "").partition(":")[0], ""
        if host and (freeze or len(group) > taking.MAX_GROUP):
            why = f"no guest that the scheduler of {host} knows has it"
            try:
                await freezing.ask_host(taker, host, group, held.lease, freeze=freeze)
            except SheepError as error:
                why = reason(error)
            taken = await taker.taken()
            group = [disk for disk in group if disk.id not in taken]
            flaw = f"not frozen: {why}" if freeze else ""
            if len(group) > taking.MAX_GROUP:
                out.notes.append(f"the disks of {host} were grouped by name: {why}")
        for part in taking.split(group):
            await taker.somehow(part, flaw, out)

    free = [[disk] for disk in disks if disk.id not in users]
    await for_each(take, [*by_holder.values(), *free], GROUPS_AT_ONCE)
