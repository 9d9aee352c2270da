"""The console's pages: who is let in, what they show, what they change."""

from __future__ import annotations

import itertools
import logging
import re
import sys
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from unittest.mock import Mock

import pytest
import trio

from console.__main__ import main
from console.logins import FREE_GUESSES, LONGEST_PAUSE_S, Logins, RefusedError
from fakes.memory_console import MAP, PASSWORD, MemoryConsole, memory_console, status
from fakes.snapshot_taker import KEYS, put, take_snapshot
from sheepfs.admin.disks.steps import create_vdi
from sheepfs.admin.platforms import console_users as users
from sheepfs.admin.platforms.console_users import delete_user
from sheepfs.core.curves import HOUR, CurvePoint
from sheepfs.core.records import EventRecord, NodeWish
from sheepfs.metadata.curve_points import CurvePoints
from sheepfs.metadata.event_log import EventRecords

GIB = 1 << 30
HOSTILE = """<script>alert("1")</script>'"""
VIEWS = ("/", "/disks", "/disks/2", "/backups", "/hosts", "/hosts/10.0.0.2", "/trash")
VIEWS += ("/alerts", "/jobs", "/drives/2")


@pytest.fixture(autouse=True)
def _cheap_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(users, "_COST", 2)


@pytest.fixture
async def console() -> AsyncIterator[MemoryConsole]:
    async with memory_console() as found:
        yield found


# -- who is let in ----------------------------------------------------------------------------


async def test_a_stranger_sees_only_the_login(console: MemoryConsole) -> None:
    await console.catalog.vdis.create("secret.raw", GIB, 3)
    stranger = console.browser()
    for view in VIEWS:
        page = await stranger.get(view)
        assert (page.status, page.headers["location"], page.html) == (303, "/login", "")
    for change in ("/disks", "/disks/2", "/trash", "/logout"):
        assert (await stranger.post(change, {"what": "delete"})).status == 303
    assert len(await console.catalog.vdis.all()) == 1
    page = await stranger.get("/login")
    assert "Log in" in page.text
    assert "test" not in page.text


async def test_a_login_ends_when_the_user_is_deleted_or_logs_out(console: MemoryConsole) -> None:
    alice, other = await console.user(), await console.user()
    stolen = dict(alice.cookies)
    await alice.get("/")
    assert "Log in" in (await alice.send("/logout")).text
    alice.cookies = stolen
    assert (await alice.get("/")).status == 303, "the cookie is worth nothing any more"
    assert (await other.get("/")).status == 200
    await delete_user(console.catalog, "alice")
    with trio.fail_after(60):
        while (await other.get("/")).status == 200:
            await trio.sleep(0.01)


async def test_who_guesses_passwords_has_to_wait_and_keeps_nobody_out(
    console: MemoryConsole, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def at_once(function: Callable[..., object], *arguments: object, **_: object) -> object:
        return function(*arguments)

    # The clock would jump while a password is checked in a thread.
    monkeypatch.setattr("trio.to_thread.run_sync", at_once)
    guesser = console.browser("10.6.6.6")
    for name in ("alice", "nobody", "alice"):
        page = await guesser.log_in(name, "guess")
        assert page.status == 403
        assert "Wrong name or password" in page.text
    with trio.fail_after(1000):
        while "Too many wrong passwords" not in page.text:
            page = await guesser.log_in("alice", "guess")
    page = await guesser.log_in("alice", PASSWORD)
    assert "Too many wrong passwords" in page.text, "now the right one does not help"
    assert "Overview" in (await console.browser("10.0.0.1").log_in("alice", PASSWORD)).text
    await trio.sleep(300)
    assert "Overview" in (await guesser.log_in("alice", PASSWORD)).text


async def test_what_another_sites_page_sends_is_refused(console: MemoryConsole) -> None:
    alice = await console.user()
    form = {"name": "vm1", "size": "1G", "copies": "3"}
    for fields in (form, {**form, "token": "guessed"}):
        assert "too old" in (await alice.post("/disks", fields)).text
    good = {**form, "token": alice.token}
    for origin in ("http://evil.example", "null", "http://console"):
        assert "another site" in (await alice.post("/disks", good, origin=origin)).text
        page = await console.browser().post(
            "/login", {"name": "alice", "password": PASSWORD}, origin=origin
        )
        assert page.status == 403
    assert await console.catalog.vdis.all() == []
    assert (await alice.post("/disks", good, origin="http://console:8780")).status == 303
    assert len(await console.catalog.vdis.all()) == 1


async def test_a_reader_sees_all_and_changes_nothing(console: MemoryConsole) -> None:
    record = await console.catalog.vdis.create("vm1.raw", GIB, 3)
    wall = await console.user(is_read_only=True)
    for view in VIEWS:
        page = await wall.get(view)
        assert page.status == 200
        assert page.html.count("<form method") == 0
        assert page.html.count('method="post"') == 1, "to log out"
    for url, fields in (
        ("/disks", {"name": "new", "size": "1G", "copies": "3"}),
        (f"/disks/{record.id}", {"what": "delete"}),
        ("/hosts/10.0.0.2", {"what": "drain", "node": "2"}),
        ("/works", {"work": "1"}),
        ("/trash", {"item": "1"}),
    ):
        page = await wall.send(url, **fields)
        assert page.status == 422
        assert "Error: wall is a read-only user" in page.text
    assert [name for name, _, _ in await console.catalog.vdis.all()] == ["vm1.raw"]


async def test_pages_keep_scripts_and_frames_out() -> None:
    async with memory_console(is_secure=True) as console:
        page = await console.browser().post("/login", {"name": "alice", "password": PASSWORD})
        cookie = page.headers["set-cookie"]
        assert cookie.startswith("__Host-")
        for word in ("HttpOnly", "SameSite=strict", "Secure", "Path=/"):
            assert word in cookie
        for url in ("/", "/login", "/nothing", "/static/console.js"):
            headers = (await console.browser().get(url)).headers
            policy = headers["content-security-policy"]
            assert "default-src 'none'; script-src 'self'" in policy
            assert "frame-ancestors 'none'" in policy
            assert "unsafe" not in policy


async def test_forms_that_no_page_sends_do_no_harm(console: MemoryConsole) -> None:
    alice = await console.user()
    token = {"token": alice.token}
    for url, form, answer in (
        ("/disks", b"x" * 100_000, "too large"),
        ("/disks", b"a=1&" * 30, "cannot be read"),
        ("/disks", b"\xff\xfe", "cannot be read"),
        ("/disks", {**token, "name": "a", "size": "1G", "copies": "many"}, "write a whole number"),
        ("/disks", {**token, "name": "../a", "size": "1G", "copies": "3"}, "../a"),
        ("/disks", token, "Error: give the disk a name"),
        ("/disks/77", {**token, "what": "delete"}, "no disk with id 77"),
        ("/trash", {**token, "item": "5"}, "no '5' in the trash"),
    ):
        page = await alice.post(url, form)
        assert page.status == 422
        assert answer in page.text


# -- what is shown ----------------------------------------------------------------------------


async def test_the_overview_says_how_the_cluster_is(console: MemoryConsole) -> None:
    event = EventRecord(0, 1.7e9, "node 1", "node", "warning", f"node 9 {HOSTILE}\u202e is down")
    await EventRecords(console.catalog.records).add([event])
    alice = await console.user()
    page = await alice.get("/")
    assert "All is well." in page.text
    assert "600 MiB can still be written" in page.text
    assert "node 9" in page.text
    assert "<script>" not in page.html
    assert "\u202e" not in page.text, "it would turn the rest of the line round"
    del console.statuses[3]
    console.outlook.state.changed()
    page = await alice.get("/")
    assert "node 3 at 10.0.0.3:7000 does not answer" in page.text
    assert "What to do: start node 3 again" in page.text
    assert "<title>⚠ Overview" in page.html


async def test_the_overview_draws_the_last_hour_day_and_month(console: MemoryConsole) -> None:
    now = time.time() // 60 * 60
    points = CurvePoints(console.catalog.records)
    for minutes in (3, 1, 0):
        at = now - 60 * minutes
        await points.add(
            {HOUR.name: CurvePoint(at, writes=10.0 * minutes, used=GIB, total=4 * GIB)}
        )
    page = await (await console.user()).get("/")
    assert "The last hour" in page.text
    assert "Requests read 0/s written 0/s" in page.text
    assert "peak 30/s 40/s 20/s 0" in page.text
    assert "of 4 GiB" in page.text
    assert (
        f"{time.strftime('%H:%M', time.localtime(now - 60))}: read 0/s, written 10/s" in page.text
    )
    line = re.search(r'<path class="line2" d="([^"]+)"', page.html)
    assert line
    assert line[1] == "M56.5 28h0M58.5 76L59.5 100", "nothing is drawn where nothing is known"
    page = await (await console.user()).get("/?last=day")
    assert "The last day" in page.text
    assert "There is no data for this period yet." in page.text


async def test_disks_are_found_by_folder_name_and_host(console: MemoryConsole) -> None:
    for name in ("vm1.raw", "images/100/a.raw", "images/100/b.raw", "images/c.raw"):
        await create_vdi(console.session, name, GIB, 3)
    alice = await console.user()
    page = await alice.get("/disks")
    assert "images/ 3 disks" in page.text
    assert "vm1.raw 1 GiB" in page.text
    assert "a.raw" not in page.text
    page = await alice.get("/disks?in=images")
    assert "All disks / images" in page.text
    assert "100/ 2 disks" in page.text
    assert "c.raw" in page.text
    page = await alice.get("/disks?q=IMAGES+b")
    assert "images/100/b.raw" in page.text
    assert "c.raw" not in page.text
    assert "No disk matches this search" in (await alice.get("/disks?q=zzz")).text


async def test_a_disk_is_shown_with_its_snapshots_and_family(console: MemoryConsole) -> None:
    record = await console.catalog.vdis.create("vm1.raw", GIB, 3)
    for tag in ("monday", "tuesday"):
        await take_snapshot(
            console.catalog, console.etcd, "vm1.raw", tag, protected=tag == "monday"
        )
    page = await (await console.user()).get(f"/disks/{record.id}")
    assert "monday protected 2023-11-14" in page.text
    assert "tuesday 2023-11-14" in page.text
    family = page.text.partition("Family")[2]
    assert family.index("vm1@monday.raw") < family.index("vm1@tuesday.raw")
    assert family.index("vm1@tuesday.raw") < family.index("vm1.raw this disk")


async def test_hosts_are_shown_with_their_nodes_and_scrubbing(console: MemoryConsole) -> None:
    del console.statuses[2]
    console.statuses[1]["scrub"]["unrepairable"] = 1
    text = (await (await console.user()).get("/hosts")).text
    assert "host1 up 10.0.0.1, runs etcd Drive (node 1) ok" in text
    assert "600 MiB free of 1000 MiB, 1,234 objects" in text
    assert "(node 1) ok SSD" in text
    assert "3 errors found, 2 repaired" in text
    assert "cannot be repaired: 1" in text
    assert "(node 2) down" in text
    assert "does not answer (refused)" in text


async def test_a_host_says_what_is_safe_and_leads_through_a_new_disk(
    console: MemoryConsole,
) -> None:
    alice = await console.user()
    page = await alice.get("/hosts/10.0.0.1")
    assert "Do not switch this host off now" in page.text
    assert "etcd would have 0 of 1 members" in page.text
    page = await alice.get("/hosts/10.0.0.2")
    assert "You can switch this host off All disks keep working without it" in page.text
    assert "cannot be drained now: 4 groups of 3 copies have nowhere to go" in page.text
    page = await alice.send("/hosts/10.0.0.2", what="drain", node="2")
    assert page.status == 422
    assert "have nowhere to go" in page.text
    page = await alice.send("/hosts/10.0.0.2", what="remove", node="2")
    assert "empty it first" in page.text
    nodes = {**MAP.nodes, 4: replace(MAP.nodes[3], id=4, address="10.0.0.4:7000")}
    console.statuses[4] = status(4)
    await put(console.etcd, KEYS.map, replace(MAP, epoch=8, nodes=nodes).encoded)
    page = await alice.send("/hosts/10.0.0.2", what="drain", node="2")
    assert "You started to drain node 2." in page.text
    wish = await console.catalog.records.get(KEYS.wish(2), NodeWish)
    assert wish == NodeWish(2, draining=True)
    assert "Placement groups left to move: 4" in page.text
    assert (
        "You stopped draining node 2."
        in (await alice.send("/hosts/10.0.0.2", what="keep", node="2")).text
    )
    page = await alice.send("/hosts/10.0.0.2", what="expect")
    assert "You started maintenance of host2." in page.text
    assert "the cluster waits 2 h for this host" in page.text
    page = await alice.send("/hosts/10.0.0.2", what="end-maintenance")
    assert "Start maintenance (up to 2 hours)" in page.text
    assert (await alice.get("/hosts/10.0.0.9")).status == 404


async def test_hostile_names_are_text(console: MemoryConsole) -> None:
    name = HOSTILE.replace("/", "|") + ".raw"
    record = await console.catalog.vdis.create(name, GIB, 3)
    alice = await console.user()
    for view in ("/disks", f"/disks/{record.id}", f"/disks?q={HOSTILE}&in=%22%3E%3Cscript%3E"):
        page = await alice.get(view)
        assert page.status == 200
        assert "<script>" not in page.html
    page = await alice.send(f"/disks/{record.id}", what="delete")
    assert "<script>" not in page.html
    assert "&lt;script&gt;" in page.html
    assert "<script>" not in (await alice.get("/trash")).html


async def test_while_etcd_is_away_pages_show_what_was_seen_last(
    console: MemoryConsole, autojump_clock: trio.testing.MockClock
) -> None:
    alice = await console.user()
    assert "All is well." in (await alice.get("/")).text
    console.etcd.partition()
    await trio.sleep(30)
    began = trio.current_time()
    page = await alice.get("/")
    assert trio.current_time() - began < 1.5, "the browser would take the host for dead"
    assert "The cluster's present state is unknown." in page.text
    assert "last known state: All is well." in page.text
    assert "What you see is from" in page.text
    await trio.sleep(10)
    began = trio.current_time()
    assert "The cluster does not answer" in (await alice.get("/")).text
    assert trio.current_time() == began, "who looks again does not wait at all"
    console.etcd.heal()
    await trio.sleep(10)
    await alice.get("/")
    assert "What you see is from" not in (await alice.get("/")).text


# -- what is changed --------------------------------------------------------------------------


async def test_a_disk_is_made_renamed_deleted_and_restored(
    console: MemoryConsole, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    alice = await console.user()
    page = await alice.send("/disks", name="new/vm1", size="20G", copies="2")
    assert "You created new/vm1.raw, 20 GiB." in page.text
    record, _ = await console.catalog.vdis.get("new/vm1.raw")
    assert (record.size, record.copies) == (20 * GIB, 2)
    disk = f"/disks/{record.id}"
    assert "has 20 GiB, and would lose" in (await alice.send(disk, what="grow", size="10G")).text
    page = await alice.send(disk, what="rename", name="web")
    assert "You renamed new/vm1.raw to web.raw." in page.text
    assert "You renamed" not in (await alice.get(disk)).text, "it is said once"
    page = await alice.send("/disks", name="web", size="1G", copies="3")
    assert page.status == 422
    assert 'value="web"' in page.html, "nobody types it again"
    assert "in the trash" in (await alice.send(disk, what="delete")).text
    assert (await alice.get(disk)).status == 404
    assert "web.raw" in (await alice.get("/trash")).text
    assert "You restored web.raw." in (await alice.send("/trash", item=str(record.id))).text
    events = [
        line.getMessage()
        for line in caplog.records
        if getattr(line, "fields", {}).get("event") == "console"
    ]
    assert events == [
        "alice created new/vm1.raw, 20 GiB",
        "alice renamed new/vm1.raw to web.raw",
        "alice deleted web.raw: it is in the trash",
        "alice restored web.raw",
    ]


async def test_typed_values_are_read_as_by_sheepctl_and_notes_are_shown(console) -> None:
    alice = await console.user()
    page = await alice.send("/disks", name="vm1", size="20 GB", copies="3")
    assert "Note: size 20 GB means 20 GiB" in page.text
    assert (
        "write 20G for 20 GiB" in (await alice.send("/disks", name="a", size="20", copies="3")).text
    )
    page = await alice.send("/disks", name="VM1", size="1G", copies="3")
    assert "Note:" in page.text
    assert (await alice.get("/disks?page=" + "9" * 5000)).status == 200


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--listen 0.0.0.0:1", "--no-tls"),
        ("--listen host1:8780", "not a valid address"),
        ("--tls-cert x", "belong together"),
    ],
)
def test_what_cannot_be_served_is_refused(
    options: str, reason: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["sheepfs-console", *options.split()])
    assert main() == 2
    assert reason in capsys.readouterr().err


async def test_the_pause_does_not_overflow_after_days_of_guessing() -> None:
    times = itertools.count(0.0, LONGEST_PAUSE_S)
    logins = Logins(Mock(find=lambda _: None), lambda: next(times))
    for _ in range(1100):
        with pytest.raises(RefusedError, match="Wrong name or password"):
            await logins.log_in("alice", "wrong", "10.0.0.9")


async def test_ipv4_senders_on_an_ipv6_socket_are_limited_separately() -> None:
    logins = Logins(Mock(find=lambda _: None), lambda: 0.0)
    for sender in ["::ffff:10.0.0.8"] * (FREE_GUESSES + 1) + ["::ffff:10.0.0.9"]:
        with pytest.raises(RefusedError, match="Wrong name or password"):
            await logins.log_in("alice", "wrong", sender)
    with pytest.raises(RefusedError, match="Too many wrong"):
        await logins.log_in("alice", "wrong", "10.0.0.8")


async def test_a_logout_from_another_site_is_refused(console: MemoryConsole) -> None:
    alice = await console.user()
    assert (await alice.post("/logout", {}, origin="http://elsewhere")).status == 422
    assert (await alice.get("/")).status == 200
