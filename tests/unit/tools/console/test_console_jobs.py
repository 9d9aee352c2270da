"""The console's background jobs: how long their results are shown, and their dismissal."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest
import trio
import trio.testing

from console.changes import Done, Later
from console.jobs import MOST, SHOWN_S
from fakes.memory_console import KEYS, memory_console
from sheepfs.admin.platforms import console_users
from sheepfs.core.errors import UsageError
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime.feedback import note


@pytest.fixture
async def console(monkeypatch):
    monkeypatch.setattr(console_users, "_COST", 2)
    async with memory_console() as found:
        yield found


async def succeed(_on_progress):
    note("it was packed twice")
    return Done("copied a.raw")


async def fail(_on_progress):
    raise UsageError("no room")


async def start(console, do):
    job = console.jobs.start("alice", Later("copying a.raw", do))
    await trio.testing.wait_all_tasks_blocked()
    return str(job.number)


@pytest.mark.parametrize(
    ("do", "shown"),
    [
        (succeed, "alice copied a.raw. Note: it was packed twice."),
        (fail, "copying a.raw failed: no room."),
    ],
)
async def test_a_finished_job_is_dismissed_by_a_writer(console, caplog, do, shown):
    caplog.set_level(logging.INFO)
    alice, wall = await console.user(), await console.user(is_read_only=True)
    job = await start(console, do)
    assert f"{shown} Dismiss" in (await alice.get("/trash")).text
    assert "Dismiss" not in (await wall.get("/trash")).text
    assert "is a read-only user" in (await wall.send("/jobs/dismiss", job=job)).text
    refused = await alice.post("/jobs/dismiss", {"job": job})
    assert "too old" in refused.text
    assert shown in refused.text
    for _ in range(2):  # Another user may have been faster.
        page = await alice.send("/jobs/dismiss", job=job)
        assert (page.status, "a.raw" in page.text) == (200, False)
    assert caplog.messages.count("alice dismissed the result of copying a.raw") == 1


async def test_a_running_job_is_not_dismissed(console):
    alice = await console.user()
    job = await start(console, lambda _: trio.sleep_forever())
    page = await alice.send("/jobs/dismiss", job=job)
    assert "the console is still copying a.raw" in page.text
    assert "Cancel" in page.text


async def test_dismissing_leads_back_to_the_page_and_never_elsewhere(console):
    alice = await console.user()
    for referer, path in (
        ("http://console:8780/disks?q=vm", "/disks?q=vm"),
        ("http://console:8780/?last=day", "/?last=day"),
        ("http://console:8780/jobs/dismiss", "/"),
        ("http://console:8780//other.example/disks", "/"),
        ("", "/"),
    ):
        page = await alice.post(
            "/jobs/dismiss", {"token": alice.token, "job": "1"}, referer=referer
        )
        assert page.headers["location"] == path


async def test_results_stay_on_their_own_page_and_do_not_pile_up_on_others(console, autojump_clock):
    alice = await console.user()
    for do in (fail, succeed, fail):
        await start(console, do)
    page = await alice.get("/trash")
    assert page.text.count("a.raw") == 1
    await trio.sleep(2 * SHOWN_S)
    page = await alice.get("/trash", if_none_match=page.headers["etag"])
    assert "a.raw" not in page.text
    assert "Jobs 2 failed" in page.text
    assert (await alice.get("/jobs")).text.count("a.raw") == 3
    for _ in range(MOST):
        await trio.sleep(1)
        await start(console, fail)
    assert [job.number for job in console.jobs.shown()] == [*range(MOST + 3, 3, -1), 2]
    running = await start(console, lambda _: trio.sleep_forever())
    await alice.send("/jobs/dismiss", job="all")
    assert [str(job.number) for job in console.jobs.shown()] == [running]


async def test_successes_do_not_push_a_failure_out(console, autojump_clock):
    failed = await start(console, fail)
    for _ in range(MOST + 1):
        await trio.sleep(1)
        await start(console, succeed)
    shown = console.jobs.shown()
    assert (len(shown), str(shown[-1].number)) == (MOST + 1, failed)


async def test_a_move_is_only_watched_and_is_cancelled_on_its_disks_page(console):
    vdis = Catalog(console.etcd, KEYS).vdis
    made = await vdis.create("web.raw", 0)
    await vdis.update(made.id, lambda disk: replace(disk, is_moving=True))
    move = Later("moving web.raw", lambda _: trio.sleep_forever(), only_watches=True)
    job, alice = console.jobs.start("alice", move), await console.user()
    page = (await alice.get(f"/disks/{made.id}")).text
    for shown in "State moving to 3 copies", "Cancel the move", "Stop watching":
        assert shown in page
    assert "is no longer watched" in (await alice.send("/works", work=str(job.number))).text
