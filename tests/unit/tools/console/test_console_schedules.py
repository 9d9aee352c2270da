"""Changing a schedule in the console."""

import re
from dataclasses import replace
from html import unescape

import pytest
import trio

from e2e.soak import slow
from fakes.memory_console import memory_console
from fakes.waiting import wait_until
from sheepfs.admin.backup.schedules import manage, running
from sheepfs.admin.backup.schedules.records import RunRecord, ScheduleRecord
from sheepfs.admin.backup.targets import targets
from sheepfs.admin.platforms import console_users

pytestmark = slow
PAGE = "/schedules/s"
NIGHTLY = ScheduleRecord("vm*", at="02:00,14:00", days="mon,fri", backup="nas", keep={"daily": "7"})
STANDBY = ScheduleRecord("*", 900, standby="nas", max_lag_s=3600)


@pytest.fixture
async def console(monkeypatch, tmp_path):
    monkeypatch.setattr(console_users, "_COST", 2)
    async with memory_console() as found:
        found.client = found.outlook._client
        await found.catalog.vdis.create("vm1.raw", 1 << 30, 3)
        await targets.add(found.client, "nas", f"{tmp_path}/nas", f"{tmp_path}/key")
        yield found


async def stored(console):
    return (await manage.get(console.client, "s")).schedule


async def edit(browser, **changes):
    """Send the form as the page has filled it in, with some changes."""
    html = (await browser.get(PAGE)).html
    filled = re.findall(r'<input name="(\w+)" value="([^"]*)"', html)
    filled += re.findall(r'(?s)<select name="(\w+)"(?:(?!</sel).)*value="(\w*)" selected', html)
    return await browser.send(PAGE, what="edit", **{k: unescape(v) for k, v in filled} | changes)


@pytest.mark.parametrize(
    "schedule",
    [
        replace(NIGHTLY, freeze=True, paused=True, max_lag_s=99, verify_every_s=0),
        ScheduleRecord("a,b\nmy vms/*", 90_061),
        STANDBY,
    ],
)
async def test_an_edit_changes_only_what_was_edited(console, schedule):
    await manage.add(console.client, "s", schedule)
    assert "You changed" in (await edit(await console.user(), zone="Europe/Paris")).text
    assert await stored(console) == replace(schedule, zone="Europe/Paris")


@pytest.mark.parametrize("keep", [{}, {"daily": "7"}])
async def test_keeping_fewer_backups_must_be_confirmed(console, keep):
    await manage.add(console.client, "s", replace(NIGHTLY, keep=keep))
    alice = await console.user()
    page = await edit(alice, daily="1")
    assert "may delete snapshots and backups" in page.text
    assert 'name="daily" value="1"' in page.html
    assert (await stored(console)).keep == keep
    await edit(alice, daily="1", fewer="yes")
    await edit(alice, weekly="2")
    assert (await stored(console)).keep == {"daily": "1", "weekly": "2"}


async def test_only_a_writer_with_its_token_changes_a_schedule_or_restores(console):
    await manage.add(console.client, "s", NIGHTLY)
    alice, wall = await console.user(), await console.user(is_read_only=True)
    assert "Pause" not in (await wall.get(PAGE)).text
    for path in (PAGE, "/targets/nas"):
        assert (await console.browser().get(path)).status == 303
        assert "read-only user" in (await wall.send(path, what="delete")).text
        assert "too old" in (await alice.post(path, {"what": "delete"})).text
        assert (await alice.get(path + "x")).status == 404
    for what in ("pause", "resume"):
        await alice.send(PAGE, what=what)
        assert (await stored(console)).paused == (what == "pause")
    assert "No schedules yet" in (await alice.send(PAGE, what="delete")).text
    assert "no schedule" in (await alice.send(PAGE, what="run")).text


async def test_a_promoted_standby_is_not_resumed(console):
    await manage.add(console.client, "s", replace(STANDBY, paused=True, promoted=True))
    assert "VMs may be using" in (await (await console.user()).send(PAGE, what="resume")).text
    assert (await stored(console)).promoted


async def test_a_run_excludes_other_backups_and_fails_with_any_disk(console, monkeypatch):
    may_end = trio.Event()

    async def run_now(*_):
        await may_end.wait()
        return RunRecord(errors={"vm1.raw": "no space"})

    monkeypatch.setattr(running, "run_now", run_now)
    await manage.add(console.client, "s", NIGHTLY)
    alice = await console.user()
    await alice.send(PAGE, what="run")
    assert "still running the" in (await alice.send("/disks/2", what="backup", target="nas")).text
    may_end.set()
    await wait_until(lambda: console.jobs.shown()[0].is_failed)
    assert "schedule s failed: vm1.raw: no space" in (await alice.get("/jobs")).text


async def test_an_unreadable_target_is_not_shown_as_empty(console, tmp_path):
    (tmp_path / "nas").rename(tmp_path / "unmounted")
    alice = await console.user()
    while "Reading the target" in (text := (await alice.get("/targets/nas")).text):
        pass  # Each request waits for the target a little.
    assert "The target cannot be read" in text
    assert "no backups yet" not in text
