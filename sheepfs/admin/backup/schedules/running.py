"""One attempt at a run: snapshots, backups and retention, or a standby's updates.

Always holds:
- An attempt does only what its run still lacks, so any host can repeat or finish it.
- A disk that fails does not stop the others.
- Nor does a slow one: under the same claim, later runs and retries start beside it and skip it.
"""

from __future__ import annotations

import logging
import socket
import time
from contextlib import suppress
from dataclasses import replace

import trio

from sheepfs.admin.backup.schedules import (
    coverage,
    discovery,
    expiry,
    gaps,
    grouping,
    leases,
    members,
    offsite,
    planning,
    state_disks,
    status,
    taking,
)
from sheepfs.admin.backup.schedules.capturing import Capture, rivals
from sheepfs.admin.backup.schedules.leases import Claim
from sheepfs.admin.backup.schedules.outcome import Outcome
from sheepfs.admin.backup.schedules.records import (
    FIRST_RETRY_S,
    LAST_RETRY_S,
    RunRecord,
    ScheduleKeys,
    ScheduleRecord,
)
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.base.text import some_of
from sheepfs.admin.repair import doubts
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.runtime.tasks import plain_errors

log = logging.getLogger(__name__)

POLL_S = 2.0
SLOW_S = 30.0
"""After this long, later runs may start beside a run."""
GATHER_S = 5.0
"""How long backups wait for the run's other snapshots."""
_EXPIRING = object()


async def run_now(client: Client, name: str) -> RunRecord:
    """Run a schedule in this process, even if it is paused, and return how that has ended.

    Raises:
        ClaimedError: it is running.
        VdiNotFoundError: there is no such schedule.
        UsageError: it is a standby that was promoted.
        TerminalError: a restored cluster awaits the adoption.
    """
    await doubts.check_adopted(client.catalog)
    tags = await _tags(client, name)

    def plan(schedule: ScheduleRecord, run: RunRecord) -> RunRecord:
        if schedule.promoted:
            raise UsageError(
                f"{name} was promoted; to be a standby again: sheepctl schedule resume {name}"
            )
        return opened(planning.new_run(name, schedule, run, time.time(), tags))

    ended = await _attempt(client, name, plan, is_service=False)
    assert ended is not None
    return ended


async def run_if_due(client: Client, name: str, seen: float | None = None) -> RunRecord | None:
    """Start, finish or retry a run; None if there is nothing to do. Raises as `run_now` does.

    Args:
        seen: see `planning.is_due`.
    """
    tags = await _tags(client, name)

    def plan(schedule: ScheduleRecord, run: RunRecord) -> RunRecord | None:
        now = time.time()
        if schedule.paused:
            return None
        if planning.is_due(schedule, run, now, seen):
            return opened(planning.new_run(name, schedule, run, now, tags))
        return opened(run) if planning.is_unfinished(run, now) else None

    return await _attempt(client, name, plan, is_service=True)


async def _tags(client: Client, name: str) -> set[str]:
    catalog = client.catalog
    schedule = await catalog.records.get(catalog.keys.schedules + name, ScheduleRecord)
    return {each.tag for each in await taking.snapshots_near(client, schedule)}


def opened(run: RunRecord) -> RunRecord:
    """Return a run's record as an attempt on this host starts."""
    return replace(run, host=socket.gethostname(), started=time.time(), is_open=True)


async def _attempt(
    client: Client, name: str, plan: leases.Plan, *, is_service: bool
) -> RunRecord | None:
    async with leases.leased(client.session.store) as lease:
        held = await leases.claim(client, name, lease, plan)
        if held is None:
            return None
        runs = _Runs(held, is_service)
        outcome = runs.outcome
        with outcome.step("cluster"), plain_errors():
            async with client.connected() as connected, trio.open_nursery() as nursery:
                await runs.keep_time(connected, nursery)
        ended = outcome.ending(runs.record, time.time())
        # Left open, it is finished at once; after an error, by the retry.
        ended = replace(ended, is_open=outcome.has_skipped and not ended.errors)
        await leases.release(client, held, ended)
    return ended if is_service else replace(ended, tag=held.run.tag)


class _Runs:
    """The claimed run, and those that become due before it ends."""

    def __init__(self, held: Claim, is_service: bool) -> None:
        self.outcome = Outcome()
        self.record = held.run
        self._held = held
        self._is_service = is_service
        self._live: list[Claim] = []
        self._retry_s = FIRST_RETRY_S
        self._recording = trio.Lock()

    async def keep_time(self, client: Client, nursery: trio.Nursery) -> None:
        """Start runs and retries when they are due. The last one to end cancels `nursery`."""
        self._live.append(self._held)
        nursery.start_soon(self._run, client, self._held, nursery)
        await trio.sleep(SLOW_S)
        # A command has to return, even if each run overlaps the next.
        while self._is_service or self._held in self._live:
            with suppress(SheepError):  # If etcd stays away, the lease ends all runs.
                async with self._recording:
                    if await self._open_next(client):
                        self._live.append(replace(self._held, run=self.record))
                        nursery.start_soon(self._run, client, self._live[-1], nursery)
            await trio.sleep(POLL_S)

    async def _open_next(self, client: Client) -> bool:
        held, outcome, now = self._held, self.outcome, time.time()
        is_due = planning.is_due(held.schedule, self.record, now)
        if not (is_due or (outcome.errors and now >= self.record.started + self._retry_s)):
            return False
        key = ScheduleKeys(client.session.keys).schedules + held.name
        schedule = await client.catalog.records.get(key, ScheduleRecord)
        if schedule is None or schedule.paused:
            return False
        run = self._so_far(is_whole=False)
        if is_due:
            run = planning.new_run(held.name, schedule, run, now, await _tags(client, held.name))
        run = opened(run)
        await leases.record(client, held, run)
        if not self._live:
            return False
        self.record = run
        for what, why in run.errors.items():
            log.error("schedule %s: %s: %s", held.name, what, why)
        self._retry_s = FIRST_RETRY_S if is_due else min(2 * self._retry_s, LAST_RETRY_S)
        outcome.errors, outcome.notes, outcome.verified_to = {}, [], None
        outcome.has_skipped = outcome.has_conflict = False
        outcome.codes.clear()
        return True

    def _so_far(self, *, is_whole: bool) -> RunRecord:
        """Return the record while work goes on. Skipping what hangs is no success."""
        old, new = self.record, self.outcome.ending(self.record, time.time())
        if not is_whole and not new.errors:
            new = replace(new, ended=old.ended, succeeded=old.succeeded)
        return replace(new, is_open=True)

    async def _run(self, client: Client, held: Claim, nursery: trio.Nursery) -> None:
        with self.outcome.step("cluster"):
            await doubts.check_adopted(client.catalog)  # A recovery may come between two runs.
            if held.schedule.standby:
                await offsite.apply(client, held.schedule, self.outcome, name=held.name)
            else:
                await _protect(client, held, self.outcome)
        is_oldest = held is self._live[0]
        self._live.remove(held)
        if not self._live:
            nursery.cancel_scope.cancel()
            return
        async with self._recording:
            self.record = self._so_far(is_whole=is_oldest)
            with suppress(SheepError):
                await leases.record(client, held, self.record)


async def _protect(client: Client, held: Claim, outcome: Outcome) -> None:
    name, schedule = held.name, held.schedule
    disks = await members.covered(client, schedule)
    if not disks:
        outcome.errors["patterns"] = "no disk matches " + schedule.patterns.replace("\n", " ")
    if schedule.backup:
        await members.enrol(client, [members.Member(name, d.id, schedule.backup) for d in disks])
    taken = await taking.snapshots_near(client, schedule)
    found = await discovery.search(client, taken)
    others = await rivals(client, schedule) if any(vm.shared for vm in found.vms) else []
    disks = coverage.with_joined(disks, found.vms, schedule, others)
    ids = {disk.id for disk in disks}
    states = [vm.state for vm in found.vms if vm.state and coverage.has_set(vm, ids)]
    expected = [disk for disk in (*disks, *states) if not disk.record.doubt]
    large = [vm.name for vm in found.vms if schedule.backup and grouping.is_too_large(vm, ids)]
    outcome.too_large = some_of(large) if large else ""
    schedules = {each.name: each.schedule for each in await status.list_all(client)}
    schedules[name] = schedule  # It may have been replaced or removed since the run began.
    outcome.gaps = gaps.find(name, schedules, found, disks, taken, held.run.strayed)
    del taken  # The transfers may take hours, and the list can be long.
    has_all = trio.Event()
    async with trio.open_nursery() as nursery:
        if schedule.backup:
            nursery.start_soon(_send, client, held, outcome, expected, has_all)
        await _take_missing(client, held, disks, outcome, found)
        has_all.set()
    if outcome.may_start(_EXPIRING):
        with outcome.reserve(_EXPIRING):
            if schedule.backup:
                await state_disks.delete_unused(client, [vm.key for vm in found.vms])
            await expiry.expire(client, name, schedule, outcome, held.run.tag)


async def _send(
    client: Client, held: Claim, outcome: Outcome, disks: list[VdiInfo], has_all: trio.Event
) -> None:
    """Back up the run's snapshots as they come, or those of a run that has overtaken it."""
    began, seen, is_complete = trio.current_time(), set[int](), False

    async def more() -> list[SnapshotInfo]:
        nonlocal is_complete
        while not is_complete:
            # Other hosts take some, so it has to look; ever less often, as one may hang for days.
            with trio.move_on_after(max(GATHER_S, (trio.current_time() - began) / 10)):
                await has_all.wait()
            is_complete = has_all.is_set()
            made = await taking.made_by(client, held.name, held.schedule)
            if new := {each.vdi_id for each in made if each.tag == held.run.tag} - seen:
                seen.update(new)
                return list({each.vdi_id: each for each in made if each.vdi_id in new}.values())
        return []

    with outcome.step("cluster"):
        taken = await more()
        expected = [] if is_complete else [disk.id for disk in disks]
        name, schedule = held.name, held.schedule
        await offsite.back_up(client, name, schedule, taken, outcome, held.run, expected, more)


async def _take_missing(
    client: Client, held: Claim, disks: list[VdiInfo], outcome: Outcome, found: discovery.Found
) -> None:
    await Capture(client, held, found, outcome, SLOW_S).run(disks)
