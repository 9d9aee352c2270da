"""Starting a backup and creating a schedule in the console."""

import errno
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import trio

from console import jobs, pages
from e2e.soak import slow
from fakes.memory_console import memory_console
from fakes.waiting import wait_until
from sheepfs.admin.backup.schedules import manage, manual, members, status
from sheepfs.admin.backup.targets import directory, targets
from sheepfs.admin.platforms import console_users
from sheepfs.core.errors import TerminalError
from sheepfs.runtime.feedback import progress

BACK_UP = {"what": "backup", "target": "nas"}
NIGHTLY = {"name": "nightly", "disks": "vm1, my vms/,", "target": "nas", "at": "2:00", "daily": "7"}


@pytest.fixture
async def console(monkeypatch, tmp_path):
    monkeypatch.setattr(console_users, "_COST", 2)
    async with memory_console() as found:
        for name in ("vm1.raw", "vm2.raw"):
            await found.catalog.vdis.create(name, 1 << 30, 3)
        await targets.add(found.outlook._client, "nas", f"{tmp_path}/nas", f"{tmp_path}/key")
        yield found


async def test_both_need_a_writer_its_token_and_a_target_by_name(console, tmp_path):
    alice, wall = await console.user(), await console.user(is_read_only=True)
    for path, form, title in (("/disks/2", BACK_UP, "Back up"), ("/backups", NIGHTLY, "New sch")):
        assert title in (await alice.get(path)).text
        assert title not in (await wall.get(path)).text
        assert "is a read-only user" in (await wall.send(path, **form)).text
        assert "too old" in (await alice.post(path, form)).text
        for place in (f"{tmp_path}/nas", f"{tmp_path}/new", "../nas"):
            assert "no backup target" in (await alice.send(path, **form | {"target": place})).text
    assert not console.jobs.shown()
    assert not await status.list_all(console.outlook._client)
    assert not (tmp_path / "new").exists()


async def test_a_backup_shows_progress_and_failure_and_few_run_at_once(console, monkeypatch):
    may_end = trio.Event()

    async def run(*_):
        with progress("data", 200) as moved, directory._errors("nas"):
            moved(50)
            await may_end.wait()
            raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(manual, "back_up", run)
    monkeypatch.setattr(jobs, "MOST_BACKUPS", 1)
    alice = await console.user()
    await alice.send("/disks/2", **BACK_UP)
    assert "already backing up" in (await alice.send("/disks/2", **BACK_UP)).text
    assert "wait, or create a schedule" in (await alice.send("/disks/3", **BACK_UP)).text
    (job,) = console.jobs.shown()
    await wait_until(lambda: job.done)
    assert "backing up vm1.raw to nas, 25 % done" in (await alice.get("/backups")).text
    may_end.set()
    await wait_until(lambda: job.is_failed)
    assert "ReadWritePaths=" in job.outcome


async def test_the_overview_shows_a_failed_backup_without_a_schedule(console, tmp_path):
    client, alice = console.outlook._client, await console.user()
    (tmp_path / "nas").rename(tmp_path / "unmounted")
    for disk in 2, 3:
        await alice.send(f"/disks/{disk}", **BACK_UP)
    await wait_until(lambda: all(job.is_failed for job in console.jobs.shown()))
    text = (await alice.get("/")).text
    assert "All is well" not in text
    assert "last backup to nas failed: vm1.raw" in text
    assert await manage.release(client, ["vm1"]) == ["vm1.raw"]
    assert len(await status.problems(client, 0)) == 1
    await console.catalog.vdis.delete("vm2.raw")
    assert not await status.problems(client, 0)


async def test_a_schedule_is_created_and_a_refused_form_keeps_its_values(console):
    alice = await console.user()
    assert "No schedules yet" in (await alice.get("/backups")).text
    page = await alice.send("/backups", **NIGHTLY, freeze="yes", standby="nas")
    assert "You created the schedule nightly" in page.text
    assert "backup to nas" in page.text
    assert "no disk matches 'my vms/*' yet" in page.text
    for wrong, why in (
        ({}, "choose another name"),
        ({"every": "1h"}, "either at a time"),
        ({"every": "5", "at": ""}, "from 1m"),
        ({"every": "1h", "at": "", "days": "sun"}, "need a time of day"),
        ({"weekly": "-1"}, "0 or more"),
        ({"zone": "Mars"}, "no time zone"),
        ({"disks": " , "}, "patterns"),
    ):
        page = await alice.send("/backups", **NIGHTLY | {"target": "", "daily": ""} | wrong)
        assert why in page.text
        assert 'name="daily" value=""' in page.html
        assert "selected>nowhere" in page.html
    (made,) = (each.schedule for each in await status.list_all(console.outlook._client))
    assert (made.patterns, made.at, made.keep) == ("vm1\nmy vms/*", "02:00", {"daily": "7"})
    assert (made.backup, made.standby, made.freeze) == ("nas", "", True)


async def test_no_schedule_takes_over_the_backups_of_a_removed_one(console):
    client, alice = console.outlook._client, await console.user()
    await members.enrol(client, [members.Member("nightly", 2, "nas")])
    assert "a removed schedule" in (await alice.send("/backups", **NIGHTLY)).text
    assert not await status.list_all(client)


@slow
async def test_ticked_disks_take_turns_and_a_failure_stops_no_other(console, monkeypatch, caplog):
    caplog.set_level("INFO")
    asked = []

    async def back_up(disk):
        asked.append(disk)
        if disk == 2:
            raise TerminalError("it is damaged")

    def prepared(_client, _repository, named, full):
        assert [disk.id for disk in named] == [2, 3], "only one run can take them as a set"
        items = {disk.name: disk.id for disk in named}
        return nullcontext(SimpleNamespace(items=items, back_up=back_up))

    monkeypatch.setattr(manual, "prepared", prepared)
    alice, wall = await console.user(), await console.user(is_read_only=True)
    full_page = {f"disk{number}": "3" for number in range(pages.PAGE - 1)}
    form = {"what": "backup/nas", "disk": "2", **full_page}
    assert "is a read-only user" in (await wall.send("/disks/several", **form)).text
    assert "tick at least one" in (await alice.send("/disks/several", what="snapshot")).text
    for wrong in ({"what": "delete"}, {"what": "backup/"}, {"disk": "77"}, {"disk": "x"}):
        assert (await alice.send("/disks/several", **form | wrong)).status == 422
    await alice.send("/disks/several", **form)
    (job,) = console.jobs.shown()
    await wait_until(lambda: job.is_failed)
    assert job.outcome.endswith("1 of 2 disks are done. vm1.raw: it is damaged")
    assert asked == [2, 3]
    assert "alice backed up vm2.raw to nas" in caplog.text
