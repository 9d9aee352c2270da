"""The console's verdict, its findings and mutes, and its report."""

import time

import pytest

from e2e.soak import slow
from fakes.memory_console import memory_console
from fakes.snapshot_taker import KEYS, put
from sheepfs.admin.backup.schedules.records import (
    HostRecord,
    RunRecord,
    ScheduleKeys,
    ScheduleRecord,
)
from sheepfs.admin.backup.targets.history import LastBackup
from sheepfs.admin.backup.targets.targets import TargetRecord
from sheepfs.admin.health import mutes
from sheepfs.admin.platforms import console_users

pytestmark = slow
MUTE = {"what": "mute", "code": "node-down", "subject": "3", "length": "1d"}


@pytest.fixture
async def console(monkeypatch):
    monkeypatch.setattr(console_users, "_COST", 2)
    async with memory_console() as found:
        await found.catalog.vdis.create("vm1.raw", 1 << 30, 3)
        yield found


async def test_all_is_well_only_once_every_disk_has_a_backup(console):
    alice = await console.user()

    async def overview(records):
        for key, record in records.items():
            await put(console.etcd, key, record.encode())
        await console.refreshed()
        return (await alice.get("/")).text

    text = await overview({})
    assert "All disks work." in text
    assert "1 disk has neither a backup nor a schedule" in text
    keys, now = ScheduleKeys(KEYS), time.time()
    schedule = {
        keys.schedules + "nightly": ScheduleRecord("vm*", at="02:00", backup="nas", since=now),
        keys.runs + "nightly": RunRecord(now),
        keys.services + "x": HostRecord("a"),
    }
    assert "Disks work, but one has no backup yet." in await overview(schedule)
    backup = {KEYS.backups + "nas/2": LastBackup("nas", 2, "p1", "daily", 9, now)}
    assert "All is well." in await overview(backup)


async def test_no_page_says_that_disks_work_while_one_is_stalled(console):
    console.statuses[1]["stalled"] = ["vm1.raw: a write waits for node 2"]
    alice = await console.user()
    for _ in "loud", "muted":
        await console.refreshed()
        text = (await alice.get("/")).text
        assert "Disks have stopped working" in text
        assert "a write waits for node 2 What to do: " in text
        assert "disks work" not in text.lower()
        assert "disks keep working" not in (await alice.get("/hosts/host2")).text
        await mutes.mute(console.session, "disk-stalled", for_s=3600)


async def test_a_finding_is_muted_and_unmuted_by_a_writer(console):
    del console.statuses[3]
    alice, wall = await console.user(), await console.user(is_read_only=True)
    assert "Mute node-down 3" in (await alice.get("/")).text
    assert "Mute" not in (await wall.get("/")).text
    assert "is a read-only user" in (await wall.send("/alerts", **MUTE)).text
    for wrong in ({"code": "nothing"}, {"length": "ever"}, {"what": "unmute"}, {"token": "old"}):
        assert (await alice.send("/alerts", **MUTE | wrong)).status == 422
    assert not await mutes.list_all(console.session)
    assert "You muted node-down 3 until" in (await alice.send("/alerts", **MUTE)).text
    await console.refreshed()
    text = (await alice.get("/")).text
    assert "node-down 3 is muted until" in text
    assert "the cluster needs attention" in text
    assert "Unmute" in (await alice.get("/alerts")).text
    assert "You unmuted" in (await alice.send("/alerts", **MUTE | {"what": "unmute"})).text
    assert not await mutes.list_all(console.session)


async def test_a_writer_downloads_a_report_without_secrets(console):
    target = TargetRecord("s3://bucket/site", "hush-of-age", {"secret_key": "hush-of-s3"})
    await put(console.etcd, KEYS.backup_targets + "nas", target.encode())
    console.statuses[1]["slip"] = "hush-of-s3"
    assert (await console.browser().get("/report")).status == 303
    assert (await (await console.user(is_read_only=True)).get("/report")).status == 403
    page = await (await console.user()).get("/report")
    assert page.headers["content-disposition"].startswith("attachment")
    assert all(wanted in page.html for wanted in ("vm1.raw", "host3", "s3://bucket/site"))
    assert "hush" not in page.html
    assert "Missing" not in page.html
