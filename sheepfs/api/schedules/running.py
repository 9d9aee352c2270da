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
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

import trio

from sheepfs.api import attachments, doubts, vdis
from sheepfs.api.client import Client
from sheepfs.api.records import SnapshotInfo, VdiInfo
from sheepfs.api.schedules import expiry, freezing, leases, members, offsite, planning, taking
from sheepfs.api.schedules.lanes import Lanes
from sheepfs.api.schedules.leases import Claim
from sheepfs.api.schedules.outcome import Outcome, reason
from sheepfs.api.schedules.records import (
    FIRST_RETRY_S,
    LAST_RETRY_S,
    RunRecord,
    ScheduleKeys,
    ScheduleRecord,
)
from sheepfs.core.doubt import ADOPT
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.tasks import plain_errors

log = logging.getLogger(__name__)

GROUPS_AT_ONCE = 4
POLL_S = 2.0
SLOW_S = 30.0
"""After this long, later runs may start beside a run."""
HOST_S, DISK_S = 5.0, 0.5
"""How long a host's guests wait for each other's snapshots, and how much longer for each disk."""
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
        outcome.over_quota.clear()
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
    for disk in disks:
        if disk.record.doubt:
            outcome.errors[disk.name] = f"it is doubtful, and was skipped. To decide: {ADOPT}"
    disks = [disk for disk in disks if not disk.record.doubt]
    has_all = trio.Event()
    async with trio.open_nursery() as nursery:
        if schedule.backup:
            nursery.start_soon(_send, client, held, outcome, disks, has_all)
        await _take_missing(client, held, disks, outcome)
        has_all.set()
    if outcome.may_start(_EXPIRING):
        with outcome.reserve(_EXPIRING):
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
    client: Client, held: Claim, disks: list[VdiInfo], outcome: Outcome
) -> None:
    taker = taking.Taker(client, held.name, held.run.tag)
    taken = await taker.taken(held.schedule)
    disks = [d for d in disks if d.id not in taken and outcome.may_start(("snapshot", d.id))]
    # Apart, because the errors of backups have the same names.
    own = Outcome(busy=outcome.busy, over_quota=outcome.over_quota)
    with outcome.reserve(*(("snapshot", disk.id) for disk in disks)) as release:
        await _snapshot(taker, held, disks, own, lambda disk: release(("snapshot", disk.id)))
    taken = await taker.taken(held.schedule)
    left = {disk.id for disk in await vdis.list_all(client)}
    for disk in disks:
        # Its snapshot may exist although the answer was lost; or it was deleted meanwhile.
        if disk.id in taken or disk.id not in left:
            own.errors.pop(disk.name, None)
    outcome.errors |= own.errors
    outcome.notes += own.notes
    outcome.disks = len(taken)
    outcome.warnings = {
        each.vdi_name: flaw
        for each in taken.values()
        if (flaw := each.record.attributes.get(taking.FLAW))
    }


async def _promptly(taker: taking.Taker, group: Sequence[VdiInfo]) -> str:
    """Snapshot a host's disks together, or else return the flaw of taking them apart."""
    limit_s = HOST_S + DISK_S * len(group)
    try:
        with trio.move_on_after(limit_s):
            await taker.together(group)
            return ""
    except SheepError as error:
        return f"{taking.APART}: {reason(error)}"
    return f"{taking.APART}: no answer within {limit_s:g} s"


async def _snapshot(
    taker: taking.Taker,
    held: Claim,
    disks: list[VdiInfo],
    out: Outcome,
    done: Callable[[VdiInfo], None],
) -> None:
    """Snapshot the disks that one mount holds together, and the free ones each on its own."""
    users = await attachments.users(taker.client.catalog)
    freeze, lease = held.schedule.freeze, held.lease
    by_holder: dict[str, list[VdiInfo]] = {}
    for disk in disks:
        if disk.id in users:
            by_holder.setdefault(users[disk.id], []).append(disk)

    async def lacking(group: Sequence[VdiInfo]) -> list[VdiInfo]:
        taken = await taker.taken(held.schedule)
        for disk in group:
            if disk.id in taken:
                done(disk)
        return [disk for disk in group if disk.id not in taken]

    async def free_for_later_runs(group: Sequence[VdiInfo]) -> None:
        while True:
            await trio.sleep(SLOW_S)
            with suppress(SheepError):
                await lacking(group)

    async def take(group: Sequence[VdiInfo]) -> None:
        host, flaw = users.get(group[0].id, "").partition(":")[0], ""
        is_by_guest = freeze or len(group) > taking.MAX_GROUP
        if len(group) > 1 and not is_by_guest and not (flaw := await _promptly(taker, group)):
            for disk in group:
                done(disk)
            return
        if host and (is_by_guest or flaw):
            why, count = freezing.unknown_on(host), len(group)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(free_for_later_runs, group)
                try:
                    await freezing.ask_host(taker, host, group, lease, freeze=freeze, flaw=flaw)
                except SheepError as error:
                    why = reason(error)
                nursery.cancel_scope.cancel()
            group = await lacking(group)
            # If no guest is known, any of them may belong together: they get more time as one.
            flaw = f"not frozen: {why}" if freeze else flaw if len(group) < count else ""
            if len(group) > taking.MAX_GROUP:
                out.notes.append(f"the disks of {host} were grouped by name: {why}")
        await Lanes(1).each(lambda part: taker.somehow(part, flaw, out, done), taking.split(group))

    free = [[disk] for disk in disks if disk.id not in users]
    await Lanes(GROUPS_AT_ONCE).each(take, [*by_holder.values(), *free])
