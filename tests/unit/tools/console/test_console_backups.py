"""Backups in the console: what pages show of them, and the job that restores one."""

import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from fakes.memory_console import memory_console
from fakes.snapshot_taker import KEYS, put
from fakes.waiting import wait_until
from sheepfs.admin.backup.schedules.records import (
    HostRecord,
    RunRecord,
    ScheduleKeys,
    ScheduleRecord,
)
from sheepfs.admin.backup.targets import restoring, targets
from sheepfs.admin.backup.targets.history import LastBackup
from sheepfs.admin.base.text import moment
from sheepfs.admin.health.alerts import status
from sheepfs.admin.health.alerts.ledger import Alert, Ledger
from sheepfs.admin.health.alerts.receivers import ReceiverRecord
from sheepfs.admin.platforms import console_users
from sheepfs.runtime.feedback import progress

SECRET = "hunter2"
TAKEN, FAILED = 1.7e9, 1.8e9
RESTORE = {"what": "restore-backup", "backup": "offsite/p1"}


@pytest.fixture
async def console(monkeypatch):
    """The disks 2, with a backup and a failure since, and 3, with neither."""
    monkeypatch.setattr(console_users, "_COST", 2)
    async with memory_console() as found:
        for name in ("vm1.raw", "vm2.raw"):
            await found.catalog.vdis.create(name, 1 << 30, 3)
        target = targets.TargetRecord("s3://bucket/site", SECRET, {"secret_key": SECRET})
        await put(found.etcd, KEYS.backup_targets + "offsite", target.encode())
        last = LastBackup("offsite", 2, "p1", "daily", 9, TAKEN, "<b>no</b> space", FAILED)
        await put(found.etcd, KEYS.backups + "offsite/2", last.encode())
        yield found


async def test_disks_show_their_last_good_backup_and_a_failure_since(console):
    wall = await console.user(is_read_only=True)
    listed = (await wall.get("/disks")).text
    assert f"{moment(TAKEN)} failed" in listed
    assert "none" in listed.partition("vm2.raw")[2]
    page = await wall.get("/disks/2")
    assert f"offsite {moment(TAKEN)} daily" in page.text
    assert f"failed at {moment(FAILED)}: <b>no</b> space" in page.text
    assert "Restore a backup" not in page.text
    assert "is a read-only user" in (await wall.send("/disks/2", **RESTORE, name="new")).text
    assert "Last backup none" in (await wall.get("/disks/3")).text


async def test_a_new_backup_and_a_removed_target_are_noticed(console):
    async def points():
        found = await console.outlook._list_last_backups()
        return [last.point for last in found.get(2, ())]

    assert await points() == await points() == ["p1"]
    await put(console.etcd, KEYS.backups + "offsite/2", LastBackup("offsite", 2, "p2").encode())
    assert await points() == ["p2"]
    await targets.remove(console.outlook._client, "offsite")
    assert await points() == []


async def test_pages_have_targets_schedules_and_alerts_but_no_secret(console):
    keys, now = ScheduleKeys(KEYS), time.time()
    alert = Alert("health", "health is down", "node 1 is down", "start node 1", "", 1, TAKEN)
    for key, value in {
        keys.schedules + "nightly": ScheduleRecord("vm*", at="02:00", backup="offsite"),
        keys.runs + "nightly": RunRecord(now, ended=FAILED, errors={"vm1.raw": "no space"}),
        keys.schedules + "dr": ScheduleRecord("*", 900, standby="offsite", max_lag_s=3600),
        keys.runs + "dr": RunRecord(now, as_of=now - 3 * 86400),
        KEYS.alert_receivers + "hook": ReceiverRecord("id", f"http://127.0.0.1/{SECRET}"),
        status.state_key(KEYS): Ledger(1, {"health": alert}),
    }.items():
        await put(console.etcd, key, value.encode())
    wall = await console.user(is_read_only=True)
    page = await wall.get("/backups")
    for shown in (
        f"offsite s3://bucket/site 1 {moment(TAKEN)} vm1.raw",
        f"backup to offsite {moment(FAILED)} failed",
        "nightly, vm1.raw: no space",
        "standby from offsite 3 d behind",
        "No host runs the schedules",
    ):
        assert shown in page.text
    alerts = await wall.get("/alerts")
    for shown in ("What to do: start node 1", "No host runs the alert service", "hook"):
        assert shown in alerts.text
    assert "1 open alert" in (await wall.get("/")).text
    assert SECRET not in page.html + alerts.html


async def test_the_overview_is_not_well_over_an_old_backup(console):
    keys, now = ScheduleKeys(KEYS), time.time()
    for key, value in {
        keys.schedules + "nightly": ScheduleRecord("vm*", at="02:00", backup="offsite"),
        keys.runs + "nightly": RunRecord(now, ended=now, succeeded=now),
        keys.services + "x": HostRecord("a"),
    }.items():
        await put(console.etcd, key, value.encode())
    text = (await (await console.user()).get("/")).text
    assert "All is well" not in text
    for shown in ("backups need attention", "1 of 2 disks", f"last good backup {moment(TAKEN)}"):
        assert shown in text


async def test_a_restore_is_a_job_with_progress(console, monkeypatch):
    may_end = trio.Event()

    async def point(ident):
        return f"vm1.raw@{ident}"

    @asynccontextmanager
    async def opened(_client, _name):
        yield SimpleNamespace(point=point)

    async def restore(*_):
        with progress("data", 200) as moved:
            moved(30)
            moved(20)
            await may_end.wait()

    monkeypatch.setattr(targets, "opened", opened)
    monkeypatch.setattr(restoring, "restore", restore)
    alice = await console.user()
    assert 'value="offsite/p1"' in (await alice.get("/disks/2")).html
    assert "exists" in (await alice.send("/disks/2", **RESTORE, name="vm2")).text
    gone = await alice.send("/disks/2", what="restore-backup", backup="gone/p1", name="new")
    assert "no backup target" in gone.text
    assert not console.jobs.shown()
    await alice.send("/disks/2", **RESTORE, name="new")
    (job,) = console.jobs.shown()
    await wait_until(lambda: job.done)
    assert "restoring vm1.raw as new.raw, 25 % done" in (await alice.get("/backups")).text
    may_end.set()
    await wait_until(lambda: job.outcome)
    assert job.outcome == "alice restored vm1.raw@p1 from offsite as new.raw"
