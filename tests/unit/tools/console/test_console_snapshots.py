"""Snapshots in the console: protection, deletion, and the question before a loss."""

from __future__ import annotations

import logging
import re
import time
from dataclasses import replace
from html import unescape

import pytest
import trio

from fakes.memory_console import memory_console
from fakes.snapshot_taker import take_snapshot
from sheepfs.admin.base.text import moment
from sheepfs.admin.platforms import console_users
from sheepfs.core.snapshot_lock import SnapshotLock

GIB = 1 << 30


@pytest.fixture
async def console(monkeypatch):
    monkeypatch.setattr(console_users, "_COST", 2)
    async with memory_console() as found:
        yield found


async def disk_with_snapshot(console, name="vm1.raw", tag="daily"):
    """Return the address of a new disk's page, and its snapshot."""
    record = await console.catalog.vdis.create(name, GIB, 3)
    return f"/disks/{record.id}", await take_snapshot(console.catalog, console.etcd, name, tag)


def hidden_fields(page):
    """Return what the question's form sends."""
    return dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page.html))


async def test_a_snapshot_is_protected_unprotected_deleted_and_restored(console, caplog):
    caplog.set_level(logging.INFO)
    disk, snapshot = await disk_with_snapshot(console)
    alice, source = await console.user(), str(snapshot.id)
    page = await alice.send(disk, what="protect", source=source)
    assert "daily protected" in page.text
    assert 'aria-label="Delete daily"' not in page.html
    page = await alice.send(disk, what="delete-snapshot", source=source)
    assert page.status == 422
    assert "is protected" in page.text
    page = await alice.send(disk, what="unprotect", source=source)
    link = re.search(r'href="([^"]+)" aria-label="Delete daily"', page.html)
    question = await alice.get(unescape(link[1]))
    assert "Delete the snapshot daily of vm1.raw?" in question.text
    assert len(await console.catalog.snapshots.all()) == 1, "asking changes nothing"
    assert "No snapshots yet" in (await alice.send(disk, **hidden_fields(question))).text
    assert await console.catalog.snapshots.all() == []
    assert "You restored vm1@daily.raw." in (await alice.send("/trash", item=source)).text
    assert [
        line.getMessage()
        for line in caplog.records
        if getattr(line, "fields", {}).get("event") == "console"
    ] == [
        "alice protected the snapshot vm1@daily.raw",
        "alice unprotected the snapshot vm1@daily.raw",
        "alice deleted the snapshot vm1@daily.raw: it is in the trash",
        "alice restored vm1@daily.raw",
    ]


async def test_a_protection_until_a_date_can_be_ended_unless_it_is_final(console):
    disk, timed = await disk_with_snapshot(console)
    final = await take_snapshot(console.catalog, console.etcd, "vm1.raw", "audit")
    now = time.time()
    until = now + 86400
    await console.catalog.snapshots.lock("vm1.raw", "daily", SnapshotLock(now, until))
    await console.catalog.snapshots.lock("vm1.raw", "audit", SnapshotLock(now, until, now))
    alice = await console.user()
    page = await alice.get(disk)
    assert f"daily protected until {moment(until)}" in page.text
    assert f"audit protected until {moment(until)}, final" in page.text
    assert re.findall(r'aria-label="(\w+ (?:daily|audit))"', page.html) == ["Unprotect daily"]
    assert "is final" in (await alice.send(disk, what="unprotect", source=str(final.id))).text
    page = await alice.send(disk, what="unprotect", source=str(timed.id))
    assert 'aria-label="Delete daily"' in page.html


async def test_the_question_before_a_rollback_names_what_is_lost(console):
    disk, snapshot = await disk_with_snapshot(console)
    await console.catalog.vdis.update("vm1.raw", lambda old: replace(old, size=2 * GIB, copies=2))
    alice = await console.user()
    assert f'<form action="{disk}/confirm">' in (await alice.get(disk)).html
    page = await alice.get(f"{disk}/confirm?what=rollback&source={snapshot.id}")
    assert "Roll vm1.raw back to daily?" in page.text
    assert f"Everything written to vm1.raw since {moment(snapshot.created)} is lost" in page.text
    assert "size goes from 2 GiB back to 1 GiB" in page.text
    assert "copies goes from 2 back to 3" in page.text
    sent = {"token": alice.token, "what": "rollback", "source": str(snapshot.id)}
    assert hidden_fields(page) == sent


@pytest.mark.parametrize("what", ["delete-snapshot", "protect", "unprotect", "rollback"])
async def test_a_change_needs_a_writer_the_token_and_a_snapshot_of_that_disk(console, what):
    disk, snapshot = await disk_with_snapshot(console)
    other, _ = await disk_with_snapshot(console, "vm2.raw")
    before = await console.catalog.snapshots.all()
    alice, wall = await console.user(), await console.user(is_read_only=True)
    form = {"what": what, "source": str(snapshot.id)}
    assert "is a read-only user" in (await wall.send(disk, **form)).text
    assert "too old" in (await alice.post(disk, form)).text
    assert "not there any more" in (await alice.send(other, **form)).text
    assert await console.catalog.snapshots.all() == before


async def test_only_a_writer_is_asked_and_only_about_what_is_there(console):
    disk, snapshot = await disk_with_snapshot(console, "<script>.raw")
    url = f"{disk}/confirm?what=rollback&source={snapshot.id}"
    alice, wall = await console.user(), await console.user(is_read_only=True)
    assert (await console.browser().get(url)).status == 303
    assert "<script>" not in (await alice.get(url)).html
    for user, asked, status, answer in (
        (wall, url, 422, "Error: wall is a read-only user"),
        (alice, url + "0", 422, "not there any more"),
        (alice, url + "0" * 5000, 422, "far too long"),
        (alice, url.replace("rollback", "delete"), 422, "does not know how"),
        (alice, url.replace(disk, "/disks/77"), 404, "This disk is not there"),
    ):
        page = await user.get(asked)
        assert (page.status, answer in page.text) == (status, True)
    assert (await wall.get(disk)).html.count('method="post"') == 1, "to log out"


async def test_a_new_disk_is_not_called_gone_while_the_listing_is_slow(console, monkeypatch):
    alice, view, listed = await console.user(), console.outlook.disks, trio.Event()
    await alice.get("/disks")
    fetch = view._fetch

    async def slowly():
        await listed.wait()
        return await fetch()

    monkeypatch.setattr(view, "_fetch", slowly)
    page = await alice.send("/disks", name="vm1", size="1G", copies="3")
    assert (page.status, "Looking for the disk" in page.text) == (200, True)
    assert '<div id="disk" data-live>' in page.html
