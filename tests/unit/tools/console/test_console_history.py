"""The console's charts, and the past of a disk or a drive."""

from types import SimpleNamespace

import pytest
import trio

from console import charts, history_views, outlook
from e2e.soak import slow
from fakes.memory_console import memory_console
from sheepfs.admin.base.text import moment
from sheepfs.admin.health.history.episodes import Cause, Episode
from sheepfs.admin.health.history.history import History
from sheepfs.admin.platforms import console_users
from sheepfs.core.curves import HOUR, CurvePoint

pytestmark = slow
NOW = 1_800_000_000
CAUSES = Cause("drive", "node 2 paused", node=2), Cause("neighbour", "<b>db wrote much", vdi=3)
HISTORY = History(
    span=HOUR,
    until=NOW,
    points=(CurvePoint(NOW - 600, reads=35.0, writes=35.0, worst_s=2.1),),
    episodes=(Episode(NOW - 720, NOW - 600, ("host1",), 30.0, 2.1, CAUSES),),
    problems={3: "refused"},
)


@pytest.fixture
async def console(monkeypatch):
    async def at_once(function, *arguments, **_):
        return function(*arguments)

    # The clock would jump while a password is checked in a thread.
    monkeypatch.setattr("trio.to_thread.run_sync", at_once)
    monkeypatch.setattr(console_users, "_COST", 2)
    async with memory_console() as found:
        await found.catalog.vdis.create("vm1.raw", 1 << 30, 3)
        yield found


@pytest.fixture
def nodes(monkeypatch):
    """Nodes that answer with `HISTORY`."""
    found = SimpleNamespace(asked=[], delay_s=0)

    async def read(_session, number, since):
        found.asked.append((number, NOW - since))
        await trio.sleep(found.delay_s)
        return HISTORY

    monkeypatch.setattr(history_views, "time", SimpleNamespace(time=lambda: NOW))
    monkeypatch.setattr(history_views, "get_disk_history", read)
    monkeypatch.setattr(history_views, "get_drive_history", read)
    return found


def test_a_scale_is_round_in_the_unit_that_it_shows():
    def scales(**values):
        return [chart.scale[:2] for chart in charts.draw_load([CurvePoint(NOW, **values)])]

    assert scales(reads=35, read_bytes=3 << 20, latency_s=0.0007, worst_s=2.1) == [
        ["40/s", "20/s"],
        ["4 MiB/s", "2 MiB/s"],
        ["0.80 ms", "0.40 ms"],
        ["4.0 s", "2.0 s"],
    ]
    assert scales(reads=0.03, read_bytes=0.13)[:2] == [["0.4/s", "0.2/s"], ["2 B/s", "1 B/s"]]
    assert scales(written_bytes=1010 << 10)[:2] == [["", ""], ["1 MiB/s", "512 KiB/s"]]


def test_a_long_chart_has_few_points_and_keeps_its_peak():
    points = [CurvePoint(NOW - 60 * n, reads=40 if n == 701 else 1) for n in range(1440)]
    line = charts.draw_load(points[::-1], HOUR._replace(steps=1440))[0].lines[0].path
    assert line.count("L") < charts.MOST_POINTS
    assert f" {charts.HEADROOM}L" in line


async def test_a_disks_page_begins_with_charts_and_its_waits(console, nodes, autojump_clock):
    alice = await console.user()
    page = await alice.get("/disks/2?last=week")
    parts = (
        *("The last week", "read up to 35/s written up to 35/s", "40/s 20/s 0"),
        *("no history came from node 3", moment(NOW - 720), "30 s", "node 2 paused", "<b>db wrote"),
        *("Data in each copy", "Take a snapshot"),
    )
    assert sorted(parts, key=page.text.index) == list(parts)
    for html in ('class="waited" x="48" width="2"', "/drives/2?last=week", "/disks/3?last=week"):
        assert html in page.html
    assert "read up to 35/s" in (await alice.get("/drives/3?last=day")).text
    assert nodes.asked == [(2, 7 * 86400), (3, 86400)]
    assert (await alice.get("/drives/9")).status == 404


async def test_a_history_is_cached_and_delays_no_page(console, nodes, autojump_clock, monkeypatch):
    nodes.delay_s = 6
    alice = await console.user()
    assert "Reading the history…" in (await alice.get("/disks/2")).text
    await trio.sleep(nodes.delay_s)
    assert "node 2 paused" in (await alice.get("/disks/2")).text
    await trio.sleep(3 * history_views.REST_S)
    assert len(nodes.asked) == 1, "nobody looks any more"
    monkeypatch.setattr(history_views, "MOST_VIEWS", 1)
    await alice.get("/drives/1")
    assert "Reading the history…" in (await alice.get("/disks/2")).text


async def test_a_history_that_fails_is_not_read_without_a_break(console, nodes, autojump_clock):
    nodes.delay_s = 2 * history_views.PATIENCE_S
    alice = await console.user()
    await alice.get("/disks/77")
    await alice.get("/disks/2")
    await trio.sleep(history_views.PATIENCE_S)
    for _ in range(3):
        assert "The history cannot be read" in (await alice.get("/disks/2")).text
        await trio.sleep(3)
    assert nodes.asked == [(2, 3600)]


async def test_the_data_of_a_disk_in_use_is_dated_and_fresh(console, autojump_clock, monkeypatch):
    (disk,) = await outlook.all_vdis(console.catalog)
    disk |= {"held_by": "host1:1:/mnt", "allocated": 760 << 10}

    async def all_vdis(_):
        return [dict(disk)]

    monkeypatch.setattr(outlook, "all_vdis", all_vdis)
    monkeypatch.setattr(outlook, "REST", 0)
    alice = await console.user()
    await trio.sleep(outlook.IN_USE_S)
    assert "Data in each copy 760 KiB as of 20" in (await alice.get("/disks/2")).text
    disk["allocated"] = 8 << 20
    await trio.sleep(2 * outlook.IN_USE_S)
    assert "Data in each copy 8 MiB as of 20" in (await alice.get("/disks/2")).text
