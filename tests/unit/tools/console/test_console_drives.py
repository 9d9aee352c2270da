"""What the console shows of drives, and of a disk's copies and load."""

import re
from dataclasses import replace
from importlib.resources import files

import pytest
import trio

from console import disk_history
from e2e.soak import slow
from fakes.memory_console import MAP, memory_console
from fakes.snapshot_taker import KEYS, put
from sheepfs.admin.health.history.traffic import Load, Rate, TrafficMonitor, TrafficRates, VdiLoad
from sheepfs.admin.nodes.drives import list_drives
from sheepfs.admin.platforms import console_users
from sheepfs.core.clustermap import PlacementGroup
from sheepfs.core.errors import UnreachableError
from sheepfs.core.records import NodeRecord, NodeWish

pytestmark = slow
PLACE = NodeRecord(2, "u", 0, "host2", "/data", "/data", "d.service", "/dev/sdb", "<b>M", "S123")


@pytest.fixture
async def console(monkeypatch):
    monkeypatch.setattr(console_users, "_COST", 2)
    async with memory_console() as found:
        await put(found.etcd, KEYS.place(2), PLACE.encode())
        await found.catalog.vdis.create("web.raw", 1 << 30, 3)
        yield found


@pytest.mark.parametrize(
    ("wish", "status", "state", "told"),
    [
        ({"failure": "I/O error", "failure_of": 2}, None, "failed", "has failed: I/O error"),
        ({"maintenance_s": 60.0, "maintenance_of": 2}, None, "maintenance", "catches up"),
        ({}, None, "down", "systemctl restart d.service"),
        ({}, {"unreadable_blocks": 99}, "failing", "could not be read"),
        ({}, {"smart_problems": ["no spare blocks"]}, "failing", "says: no spare blocks"),
        ({}, {"disk_hangs_s": 30}, "hanging", "not answered for 30 s"),
    ],
)
async def test_a_drive_in_trouble_is_named_with_its_remedy(console, wish, status, state, told):
    await put(console.etcd, KEYS.wish(2), NodeWish(2, **wish).encode())
    if status:
        console.statuses[2] |= status
    else:
        del console.statuses[2]
    alice, drive = await console.user(), (await list_drives(console.session))[1]
    for path in ("/hosts", "/hosts/host2"):
        text = (await alice.get(path)).text
        assert f"/dev/sdb (node 2) {state} SSD, <b>M, serial number S123 Directory: /data" in text
        assert told in text
        assert all(part.strip() in text for part in drive.remedy.split("`"))
        assert ("refused" in text) == (state == "down")


async def test_an_encrypted_drive_is_shown_as_such(console):
    await put(console.etcd, KEYS.place(2), replace(PLACE, encryption="ab" * 16).encode())
    text = (await (await console.user()).get("/hosts")).text
    assert "serial number S123, encrypted" in text
    assert text.count(", encrypted") == 1


async def test_a_disk_shows_which_copies_are_behind(console):
    groups = PlacementGroup(8, (1, 2, 3)), PlacementGroup(8, (1, 3), (2,))
    await put(console.etcd, KEYS.map, replace(MAP, epoch=8, pools={3: groups}).encoded)
    text = (await (await console.user()).get("/disks/2")).text
    assert "host1 (node 1) ok 100 % of the disk host2" in text
    found = re.search(r"/dev/sdb \(node 2\) ok ([\d.]+) % of the disk; ([\d.]+) % must", text)
    assert [*map(float, found.groups())] == pytest.approx([50, 50], abs=5)


async def test_load_is_recorded_for_an_hour_after_a_look(console, monkeypatch, autojump_clock):
    busy = VdiLoad(2, "web.raw", (), Load(Rate(), Rate(per_s=40.0), Rate()))
    answers, asked = iter([(busy,), (), None]), []

    async def rates(_):
        asked.append(None)
        if (vdis := next(answers, (busy,))) is None:
            raise UnreachableError("etcd is away")
        return TrafficRates({1: busy.load}, vdis, {})

    monkeypatch.setattr(TrafficMonitor, "begin", lambda _: trio.sleep(0))
    monkeypatch.setattr(TrafficMonitor, "rates", rates)
    history = console.outlook.disk_history
    history.want()
    await trio.sleep(310)
    points = [(point.at, point.writes) for point in history.of_disk(2, 360)]
    assert points == [(60, 40), (120, 0), (300, 40)], "a gap where nothing is known"
    await trio.sleep(disk_history.WANTED_S)
    asked.clear()
    await trio.sleep(300)
    assert not asked
    assert not history.of_disk(2, 0)


async def test_hosts_show_versions_room_and_wear(console):
    console.statuses[1]["version"] = "0.4.1"
    console.statuses[2] |= {"version": "0.5.2", "wear_percent": 0}
    console.statuses[2] |= {"system_total": 20 << 30, "system_free": 3 << 30}
    alice = await console.user()
    for path in ("/hosts", "/hosts/host2"):
        text = (await alice.get(path)).text
        assert "Version: 0.5.2 System drive: 3 GiB free of 20 GiB" in text
        assert "Wear: 0 % of its rated life is used" in text
        assert text.count("Wear") == text.count("System drive") == 1
    assert "run different versions" in (await alice.get("/hosts")).text


async def test_a_worn_drive_and_a_full_system_drive_are_told(console):
    console.statuses[2] |= {"wear_percent": 97}
    console.statuses[1] |= {"system_total": 20 << 30, "system_free": 0}
    text = (await (await console.user()).get("/hosts/host2")).text
    assert "the end of its rated life. What to do: replace" in text
    assert "Do not switch this host off now" in text


async def test_names_keep_their_case(console):
    page = await (await console.user()).send("/disks/2", what="grow", size="512M")
    assert "Error: web.raw has 1 GiB" in page.text
    assert "text-transform" not in (files("console") / "static/console.css").read_text()
