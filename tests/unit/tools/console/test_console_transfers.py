"""Disks that browsers send to the console, piece by piece, and fetch from it."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from console.uploads import SILENT_S
from e2e.soak import slow
from fakes.browser import Browser
from fakes.memory_console import MemoryConsole, memory_console
from fakes.one_node import Site, one_node
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.admin.platforms import console_users as users

pytestmark = slow


MIB = 1 << 20
IMAGE = b"begin" + bytes(9 * MIB) + b"end" * 1000


@pytest.fixture
async def access() -> AsyncIterator[Site]:
    async with one_node() as site:
        yield site


@pytest.fixture
async def console(access: Site, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MemoryConsole]:
    monkeypatch.setattr(users, "_COST", 2)

    @asynccontextmanager
    async def connect() -> AsyncIterator[Site]:
        yield access

    async with memory_console(connect=connect) as found:
        yield found


async def begin(user: Browser, data: bytes, file: str = "old.img", **more: str) -> dict[str, Any]:
    """Announce an image; returns what the console says."""
    form = {"token": user.token, "file": file, "name": "vm1", "copies": "2", **more}
    page = await user.post("/uploads", {"size": str(len(data)), **form})
    answer: dict[str, Any] = json.loads(page.html)
    return answer


async def send(user: Browser, number: int, at: int, data: bytes) -> Any:
    """Send a piece; returns how much has come; None: no more is wanted."""
    return json.loads((await user.put(f"/uploads/{number}?at={at}", data)).html).get("at")


async def wait_shown(user, path, text):
    """The import runs in a task of its own, which may lag behind the reply to a piece."""
    with trio.fail_after(DEADLINE_S):
        while text not in (await user.get(path)).text:
            await trio.lowlevel.checkpoint()


async def test_an_image_comes_in_pieces_and_goes_on_after_a_reload(
    console: MemoryConsole, access: Site
) -> None:
    alice = await console.user()
    number = (await begin(alice, IMAGE))["upload"]
    assert await send(alice, number, 0, IMAGE[: 5 * MIB]) == 5 * MIB
    assert await send(alice, number, 0, IMAGE[: 5 * MIB]) == 5 * MIB, "it has that already"
    await wait_shown(alice, "/disks", "importing vm1.raw, 55 % done")
    assert "vm1.raw" not in access.names
    assert await send(alice, number, 5 * MIB, IMAGE[5 * MIB :]) == len(IMAGE)
    await wait_until(lambda: "vm1.raw" in access.names)
    assert await access.contents("vm1") == IMAGE
    await wait_shown(alice, "/", "alice imported vm1.raw from old.img")


async def test_who_comes_back_is_asked_for_the_rest_and_silence_ends_it(
    console: MemoryConsole, access: Site, autojump_clock: trio.testing.MockClock
) -> None:
    alice, wall = await console.user(), await console.user(is_read_only=True)
    number = (await begin(alice, IMAGE))["upload"]
    await send(alice, number, 0, IMAGE[:MIB])
    await trio.sleep(10)
    assert "stopped after 1 MiB of 9.0 MiB. Choose old.img again" in (await alice.get("/")).text
    assert "again to resume" not in (await wall.get("/")).text
    await trio.sleep(SILENT_S)
    while "sent no data for 10 minutes" not in (await alice.get("/jobs")).text:
        await trio.sleep(10)  # The clock does not wait for the thread that unpacks.
    assert access.names == []


async def test_what_is_given_up_leaves_nothing(console: MemoryConsole, access: Site) -> None:
    alice = await console.user()
    number = (await begin(alice, IMAGE))["upload"]
    await send(alice, number, 0, IMAGE[: 5 * MIB])
    await wait_until(lambda: access.names)
    assert "You cancelled importing vm1.raw" in (await alice.send("/works", work="1")).text
    await wait_until(lambda: not access.names)
    assert await send(alice, number, 5 * MIB, IMAGE[5 * MIB :]) is None


@pytest.mark.skipif(shutil.which("qemu-img") is None, reason="no qemu-img")
async def test_a_qcow2_image_becomes_a_disk(
    console: MemoryConsole, access: Site, tmp_path: Path
) -> None:
    raw, qcow2 = tmp_path / "a.raw", tmp_path / "a.qcow2"
    raw.write_bytes(IMAGE + bytes(-len(IMAGE) % 512))
    command = ["qemu-img", "convert", "-O", "qcow2", str(raw), str(qcow2)]
    await trio.run_process(command, stdout=subprocess.DEVNULL)
    data, alice = qcow2.read_bytes(), await console.user()
    number = (await begin(alice, data, "a.qcow2"))["upload"]
    assert await send(alice, number, 0, data) == len(data)
    await wait_until(lambda: "vm1.raw" in access.names)
    assert await access.contents("vm1") == raw.read_bytes()
    number = (await begin(alice, data, "b.img", name="vm2"))["upload"]
    await send(alice, number, 0, data)
    await wait_until(lambda: "vm2.raw" in access.names)
    assert await access.contents("vm2") == raw.read_bytes()


async def test_the_form_chooses_a_member_or_raw_and_a_refusal_names_the_cause(
    console: MemoryConsole, access: Site, tmp_path: Path
) -> None:
    (tmp_path / "a.img").write_bytes(b"a" * 512)
    (tmp_path / "b.img").write_bytes(IMAGE)
    data = subprocess.check_output(["tar", "-C", tmp_path, "-cz", "a.img", "b.img"])
    alice = await console.user()
    for name, more in {"none": {}, "b": {"member": "b.img"}, "raw": {"format": "raw"}}.items():
        number = (await begin(alice, data, "vm.tgz", name=name, **more))["upload"]
        await send(alice, number, 0, data)
    with trio.fail_after(30):
        while "vm.tgz: has 2 disks" not in (await alice.get("/jobs")).text:
            await trio.sleep(0.01)
    await wait_until(lambda: access.names == ["b.raw", "raw.raw"])
    assert (await access.contents("b"), await access.contents("raw")) == (IMAGE, data)


async def test_a_disk_is_fetched_whole_by_who_may_change_it(
    console: MemoryConsole, access: Site
) -> None:
    record = await console.catalog.vdis.create("vm1.raw", 5 * MIB, 3)
    await access.create("vm1.raw", 5 * MIB, 3)
    await access.write("vm1", 3 * MIB, b"data")
    async with access.held_elsewhere("vm1"):
        refused = await (await console.user()).get(f"/disks/{record.id}/raw")
        assert "make a snapshot" in refused.text
    page = await (await console.user()).get(f"/disks/{record.id}/raw")
    assert page.headers["content-length"] == str(5 * MIB)
    assert page.headers["content-disposition"] == "attachment; filename*=UTF-8''vm1.raw"
    assert page.html == bytes(3 * MIB).decode() + "data" + bytes(2 * MIB - 4).decode()
    wall = await console.user(is_read_only=True)
    assert "wall is a read-only user" in (await wall.get(f"/disks/{record.id}/raw")).text
    assert "is a read-only user" in (await begin(wall, IMAGE))["error"]
    assert "too old" in (await begin(await console.user(), IMAGE, token="guessed"))["error"]


async def test_an_image_that_is_refused_is_not_waited_for(
    console: MemoryConsole, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    monkeypatch.setattr("console.jobs.MOST", 0)
    alice = await console.user()
    assert "jobs are running" in (await begin(alice, IMAGE))["error"]
    await trio.sleep(60)
    assert "again to resume" not in (await alice.get("/")).text
