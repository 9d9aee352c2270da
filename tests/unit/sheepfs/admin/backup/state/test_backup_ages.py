"""The age of each disk's last good backup, and runs beside slow disks, on a simulated cluster."""

import gc
import time
import weakref
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from e2e.soak import slow
from sheepfs.admin.backup.schedules import (
    expiry,
    lanes,
    manage,
    members,
    running,
    status,
    taking,
    turns,
)
from sheepfs.admin.backup.schedules.outcome import Outcome
from sheepfs.admin.backup.schedules.planning import new_run
from sheepfs.admin.backup.schedules.records import RunRecord, ScheduleRecord
from sheepfs.admin.backup.state import findings
from sheepfs.admin.backup.state.ages import Age
from sheepfs.admin.backup.targets import history, in_use, last_points, sending
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.disks import snapshots, trash, vdis
from sheepfs.admin.health.alerts.conditions import of_backup
from sheepfs.admin.health.alerts.ledger import MOST_ALERTS, Debouncer, Ledger
from sheepfs.admin.hypervisor.guests import Hypervisor
from sheepfs.admin.services.scheduler import Scheduler
from sheepfs.core.errors import NoSpaceError, UnreachableError, UsageError
from sheepfs.core.kv import Put, Transaction
from unit.sheepfs.admin.backup.schedules.scheduling import add, held, serving, tags, until
from unit.sheepfs.admin.backup.schedules.test_schedule_offsite import NEVER, fake_engine
from unit.sheepfs.admin.simulated import MIB, simulated

pytestmark = slow


HOUR, DAY = 3600, 86400
FRIDAY = 1_799_971_200 + 2 * HOUR
NIGHTLY = ScheduleRecord("*", at="02:00")


@contextmanager
def target():
    """Yield an engine that notes its backups, hangs for `slow` disks, and refuses `bad` ones."""

    async def back_up(client, repository, snapshot, **_):
        found = await snapshots.get(client, snapshot)
        engine.calls.append(found.vdi_name)
        if found.vdi_name in engine.bad:
            raise UnreachableError("refused")
        if found.vdi_name in engine.slow:
            await engine.may_end.wait()
        await snapshots.get(client, snapshot)
        point = SimpleNamespace(
            id="p", tag=found.tag, vdi=found.vdi_id, snapshot=found.id, created=found.created
        )
        await history.note_success(client, "t", point)

    with fake_engine() as engine, pytest.MonkeyPatch.context() as patch:
        engine.slow, engine.bad = set(), set()
        patch.setattr(sending, "back_up", back_up)
        patch.setattr(last_points, "review", lambda *_: trio.lowlevel.checkpoint())
        for module, name in (lanes, "SLOW_S"), (running, "SLOW_S"), (taking, "GROUP_S"):
            patch.setattr(module, name, 2)
        patch.setattr(running, "FIRST_RETRY_S", 2)
        yield engine


async def overdue(client, after_s=0):
    report = await status.report(client, time.time() + after_s)
    names = sorted(each["vdi"] for each in report.content()["overdue"])
    assert all(any(name in each.text for each in report.problems) for name in names)
    return names


async def sent(engine, name, count):
    async def is_reached():
        return engine.calls.count(name) >= count

    await until(is_reached)


@simulated
async def test_a_disk_becomes_overdue_without_any_run_or_service(client, two):
    with target():
        await add(client, every_s=HOUR, backup="t")
        assert (await overdue(client), await overdue(client, 2 * HOUR)) == ([], ["v1.raw"])
        await running.run_now(client, "s")
        await manage.pause(client, "s")
        assert (await overdue(client), await overdue(client, 2 * HOUR)) == ([], ["v1.raw"])
        assert await overdue(client, -DAY) == ["v1.raw"]
        await add(client, "successor", backup="t", max_lag_s=DAY)
        assert await overdue(client, 2 * HOUR) == []


@simulated
async def test_a_disk_that_drops_out_is_missed_unless_deleted_or_released(client, two):
    with target() as engine:
        for name in "abcd":
            await vdis.create(client, f"db-{name}.raw", MIB)
        engine.bad = {"db-b.raw"}
        await add(client, patterns=["db-*"], every_s=NEVER, backup="t")
        await running.run_now(client, "s")
        for name in "ab":
            await vdis.rename(client, f"db-{name}.raw", f"{name}.raw")
        await vdis.delete(client, "db-c.raw")
        assert await overdue(client, 1) == ["a.raw", "b.raw"]
        scheduler = Scheduler(client, Hypervisor())
        with trio.move_on_after(1):
            await scheduler.run()
        text = "".join(scheduler.metrics())
        assert 'sheepfs_backup_overdue{target="t",vdi="b.raw"} 1' in text
        assert 'sheepfs_backup_age_seconds{target="t",vdi="db-d.raw"}' in text
        assert await manage.release(client, ["*"]) == ["a.raw", "b.raw"]
        with pytest.raises(UsageError):
            await manage.release(client, ["db-d"])
        await manage.remove(client, "s")
        assert (await overdue(client), await overdue(client, 2 * DAY)) == ([], ["db-d.raw"])
        await add(client, "new", ["db-*"], backup="t", max_lag_s=3 * DAY)
        assert await overdue(client, 2 * DAY) == []


@simulated
async def test_a_fresh_disk_hides_no_stale_one_on_a_standby(client, two):
    async def points():
        return [engine.point, replace(engine.point, name="v2.raw", vdi=9, created=time.time())]

    with target() as engine:
        engine.points = points
        engine.may_end.set()
        await vdis.create(client, "v2.raw", MIB)
        await add(client, "out", backup="t")
        await manage.pause(client, "out")
        await add(client, standby="t", max_lag_s=HOUR)
        await running.run_now(client, "s")
        assert await overdue(client, HOUR / 2) == await manage.release(client, ["*"]) == ["v1.raw"]
        await running.run_now(client, "s")
        assert await overdue(client, HOUR / 2) == []
        engine.point = replace(engine.point, created=engine.point.created + 1)
        await running.run_now(client, "s")
        assert await overdue(client) == ["v1.raw"]
        await manage.remove(client, "out")
        await manage.promote(client, "s")
        assert await overdue(client, 9 * DAY) == []


@simulated
async def test_a_disk_that_leaves_a_standby_is_missed_unless_released_or_promoted(client, two):
    async def follow(name):
        await add(client, name, standby="t")
        await running.run_now(client, name)

    with target() as engine:
        engine.may_end.set()
        await follow("s")
        narrow = manage.define(["db"], every_s=60, standby="t")
        await manage.add(client, "s", narrow, replace_ok=True)
        assert await overdue(client) == ["v1.raw"] == await manage.release(client, ["*"])
        assert await overdue(client, 2 * DAY) == []
        await follow("removed")
        await manage.remove(client, "removed")
        assert (await overdue(client), await overdue(client, 2 * DAY)) == ([], ["v1.raw"])
        await follow("promoted")
        for end in manage.promote, manage.remove:
            await end(client, "promoted")
            assert await overdue(client, 2 * DAY) == []


@simulated
async def test_a_failed_manual_backup_is_a_problem_until_its_disk_is_deleted(client, two):
    disk = await vdis.create(client, "a.raw", MIB)
    await snapshots.create(client, disk.id, "stays")
    await history.note_failure(client, "t", disk.id, "full")
    assert [each.key for each in await status.problems(client, 0)] == ["target:t:failed"]
    await vdis.delete(client, disk.id)
    assert not await status.problems(client, 0)


@simulated
async def test_more_slow_disks_than_lanes_let_another_pass(client, two):
    with target() as engine, pytest.MonkeyPatch.context() as patch:
        patch.setattr(turns, "TURNS_S", (1, 60, 60, 60))
        engine.slow = {f"a{n}.raw" for n in range(13)}
        for name in sorted(engine.slow):
            await vdis.create(client, name, MIB)
        await add(client, patterns=["a*"], every_s=NEVER, backup="t")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(running.run_now, client, "s")
            with trio.fail_after(20):
                for name in sorted(engine.slow):
                    await sent(engine, name, 1)
            engine.may_end.set()
        assert len(await history.all_last(client)) == 13
        assert not (await manage.get(client, "s")).run.errors


async def test_short_transfers_pass_and_long_ones_end_beside_hung_ones(autojump_clock, monkeypatch):
    monkeypatch.setattr(turns, "POLL_S", 60)
    monkeypatch.setattr(gc, "collect", lambda: 0)
    shared, active, starts = turns.Turns(), [], []

    async def work(seconds):
        starts.append(seconds)
        active.append(seconds)
        try:
            assert len(active) <= turns.LANES[0]
            await trio.sleep(seconds)  # Resuming saves it nothing.
        finally:
            active.remove(seconds)

    await shared.each(work, [3 * HOUR] * turns.LANES[0])
    assert len(starts) == turns.LANES[0]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(shared.each, work, [NEVER] * 13)
        for after_s, seconds, limit_s in (1, 9, 120), (5 * HOUR, 900, HOUR), (0, 3 * HOUR, 5 * DAY):
            await trio.sleep(after_s)
            with trio.fail_after(limit_s):
                await shared.each(work, [seconds])
        nursery.cancel_scope.cancel()


@simulated
async def test_slow_disks_delay_no_backup_or_snapshot_and_keep_what_they_read(client, two):
    async def has_caught_up():
        return len(await tags(client, "a0.raw")) == 1

    with target() as engine:
        engine.slow = {f"a{n}.raw" for n in range(lanes.QUICK_LANES)}
        for name in sorted(engine.slow):
            await vdis.create(client, name, MIB)
        await add(client, every_s=5, backup="t", keep=Keep(last=1))
        async with serving(client):
            await sent(engine, "v1.raw", 1)
            first = (await tags(client, "a0.raw"))[0]
            await sent(engine, "v1.raw", 4)
            kept = await tags(client, "a0.raw")
            assert (kept[0], len(kept) in (2, 3), engine.calls.count("a0.raw")) == (first, True, 1)
            assert not (await manage.get(client, "s")).run.succeeded
            engine.may_end.set()
            await until(has_caught_up)
            run = (await manage.get(client, "s")).run
            assert (run.errors, bool(run.succeeded)) == ({}, True)


@simulated
async def test_a_failure_beside_a_slow_disk_is_reported_and_retried(client, two):
    async def is_clear():
        return not (await manage.get(client, "s")).run.errors

    with target() as engine:
        await vdis.create(client, "a.raw", MIB)
        engine.slow, engine.bad = {"a.raw"}, {"v1.raw"}
        await add(client, every_s=NEVER, backup="t")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(running.run_now, client, "s")
            await sent(engine, "v1.raw", 2)
            assert (await manage.get(client, "s")).run.errors == {"v1.raw": "refused"}
            engine.bad.clear()
            await until(is_clear)
            engine.may_end.set()


@simulated
async def test_a_failed_backup_keeps_no_memory(client, two):
    packs = []

    async def failing(*_, **__):
        pack, error = set(), UnreachableError("refused")
        packs.append(weakref.ref(pack))
        gc.collect(1)  # What a long transfer holds is in the oldest generation.
        raise error

    with target(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sending, "back_up", failing)
        await add(client, backup="t")
        await running.run_now(client, "s")
    assert [pack() for pack in packs] == [None]


@simulated
async def test_snapshots_go_on_while_the_target_hangs(client, two):
    async def hang():
        engine.calls.append("list")
        await trio.sleep_forever()

    async def has_three():
        return len(await tags(client)) == 3

    with target() as engine:
        engine.listing = hang
        await add(client, every_s=5, backup="t")
        async with serving(client):
            await until(has_three)
        assert engine.calls == ["list"]
        assert (await manage.get(client, "s")).outcome is None


@simulated
async def test_a_snapshot_that_hangs_stops_no_other_disk_of_its_host(client, two):
    take = snapshots.take

    async def hanging(client, group):
        return await (trio.sleep_forever() if two.vdi in group else take(client, group))

    with target() as engine, pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshots, "take", hanging)
        await add(client, backup="t")
        async with held(client, two, ["v2.raw"]), serving(client):
            await sent(engine, "v2.raw", 2)
            assert len(await tags(client, "v2.raw")) == 2


@simulated
async def test_each_snapshot_is_sent_when_it_comes_beside_hung_and_slow_disks(client, two):
    take, may_take = snapshots.take, trio.Event()

    async def hanging(client, group):
        if late.id in group:
            await may_take.wait()
        return await (trio.sleep_forever() if two.vdi in group else take(client, group))

    with target() as engine, pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshots, "take", hanging)
        _, late = [await vdis.create(client, name, MIB) for name in ("slow.raw", "late.raw")]
        engine.slow = {"slow.raw"}
        await add(client, every_s=NEVER, backup="t")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(running.run_now, client, "s")
            with trio.fail_after(15):
                await sent(engine, "slow.raw", 1)
                may_take.set()
                await sent(engine, "late.raw", 1)
            nursery.cancel_scope.cancel()


@simulated
async def test_a_disk_in_the_trash_keeps_the_base_of_its_next_backup(client, two):
    with target():
        disk = await vdis.create(client, "a.raw", MIB)
        await add(client, every_s=NEVER, backup="t", keep=Keep(last=1))
        base = (await running.run_now(client, "s")).tag
        await vdis.delete(client, "a.raw")
        await running.run_now(client, "s")
        await trash.restore(client, disk.id)
        assert await tags(client, "a.raw") == [base]
        await vdis.delete(client, "a.raw", keep_s=0)
        await running.run_now(client, "s")
        assert [each.vdi_name for each in await snapshots.list_all(client)] == ["v1.raw"]


@simulated
async def test_the_first_format_of_a_member_is_read_under_its_key(client, two):
    key = client.session.keys.root + "schedule-runs/disks/s/7"
    stored = b'{"format": 2, "schedule": "s", "vdi": 7, "target": "t",'
    stored += b' "received": 1.5, "is_released": true}'
    await client.session.store.commit(Transaction([], [Put(key, stored)]))
    assert await members.list_all(client) == [members.Member("s", 7, "t", 1.5, True)]
    await members.enrol(client, ())
    assert await client.session.store.get(key) is None


@simulated
async def test_backups_go_on_when_each_run_is_overtaken_by_the_next(client, two):
    take_missing = running._take_missing

    async def slowly(*arguments):
        await take_missing(*arguments)
        await trio.sleep(8)

    with target() as engine, pytest.MonkeyPatch.context() as patch:
        patch.setattr(running, "_take_missing", slowly)
        patch.setattr(taking, "GROUP_S", 120)
        await add(client, every_s=3, backup="t")
        async with serving(client):
            with trio.fail_after(30):
                await sent(engine, "v1.raw", 1)


@simulated
async def test_retention_spares_what_another_process_reads_and_expires_deleted_disks(client, two):
    disk = await vdis.create(client, "a.raw", MIB)
    await add(client, every_s=DAY, keep=Keep(last=2))
    first = (await running.run_now(client, "s")).tag
    await vdis.delete(client, "a.raw")
    await running.run_now(client, "s")
    (last,) = await snapshots.list_all(client, disk.id)
    schedule = (await manage.get(client, "s")).schedule
    for days, protected, count in (1, False, 0), (3, False, 1), (3, True, 0):
        alone = [replace(last, protected=protected)]
        assert len(expiry.outlived(alone, schedule, "x", time.time() + days * DAY)) == count
    async with in_use.marked(client.catalog, [(await snapshots.get(client, f"v1.raw@{first}")).id]):
        await running.run_now(client, "s")
    assert first in await tags(client)
    await vdis.create(client, "a.raw", MIB)
    await running.run_now(client, "s")
    assert first not in await tags(client)


@pytest.mark.parametrize(
    ("schedule", "hours"),
    [
        (NIGHTLY, 36),
        (replace(NIGHTLY, days="fri"), 192),
        (replace(NIGHTLY, days="mon-fri"), 88.8),
        (replace(NIGHTLY, zone="Not/Here"), 60),
        (ScheduleRecord("*", every_s=900), 0.5),
    ],
)
def test_deadlines(schedule, hours):
    assert schedule.deadlines()(FRIDAY + 5) - FRIDAY == pytest.approx(hours * HOUR)


def problems(schedule, run, now=FRIDAY):
    return list(status.problems_of(status.Status("s", schedule, run), now))


def test_runs_that_start_on_time_but_never_end_and_an_empty_standby_are_reported():
    run, later = RunRecord(slot=FRIDAY, ended=FRIDAY), FRIDAY + 2 * DAY
    assert problems(NIGHTLY, new_run("s", NIGHTLY, run, later, ()), later)
    assert problems(replace(NIGHTLY, since=FRIDAY), RunRecord(slot=later), later)
    assert problems(replace(NIGHTLY, standby="t", max_lag_s=DAY), run)


def messages(*phases):
    """Return the number of changes that are sent in each phase."""
    ledger, debouncer, counts = Ledger(), Debouncer(2), []
    for number, found in enumerate(phases):
        before, seen = ledger.number, [of_backup(p.key, p.text, p.remedy, p.gist) for p in found]
        for second in range(5):
            ledger = debouncer.step(ledger, seen, 5 * number + second, FRIDAY)
        counts.append(ledger.number - before)
    return counts


def test_another_failure_is_sent_and_the_same_is_not():
    def failing(disks, error):
        outcome = Outcome()
        for disk in disks:
            with outcome.step(disk):
                raise error
        return RunRecord.decode(outcome.ending(RunRecord(slot=FRIDAY), FRIDAY).encode())

    many, full = [f"vm{n}" for n in range(30)], NoSpaceError("full")
    runs = [failing(["a"], UnreachableError(why)) for why in ("no answer in 5 s", "refused")]
    runs += [failing(disks, full) for disks in (["a"], many, [*many, "z"])]
    assert messages(*(problems(NIGHTLY, run) for run in runs)) == [1, 0, 1, 1, 1]
    crowd = [status.Problem(str(n), "", "") for n in range(MOST_ALERTS + 2)]
    assert messages(crowd[:-1], crowd)[1] == 1


def test_thousands_of_overdue_disks_are_one_alert_that_is_repeated_when_it_gets_worse():
    def late(ages, after_s):
        return findings._overdue_disks(ages, {"s": NIGHTLY}, FRIDAY + after_s)

    ages = [Age(f"vm{n}", n, "t", "s", 0, FRIDAY + HOUR * (not n)) for n in range(5000)]
    phases = [late(ages, 1), *(late(ages[:4500], after) for after in (2, 2 * HOUR, DAY))]
    assert messages(*phases) == [1, 0, 1, 1]


@simulated
async def test_only_snapshots_that_are_all_spared_are_marked_late(client, two):
    async with in_use.marked(client.catalog, {7, 8}, spared={8}):
        assert await in_use.is_marked(client.catalog, 7)
    async with in_use.marked(client.catalog, {7, 8}, spared={7, 8}):
        assert not await in_use.is_marked(client.catalog, 7)
        await until(lambda: in_use.is_marked(client.catalog, 7))
    assert not await in_use.is_marked(client.catalog, 7)
