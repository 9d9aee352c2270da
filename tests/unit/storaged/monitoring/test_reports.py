"""What daemons count, and what they keep of the mounts' reports."""

from __future__ import annotations

import json
import threading
from pathlib import Path
from typing import Any, cast

import pytest
import trio

import storaged.monitoring.reports
from fakes.static_cluster import static_cluster
from fakes.static_mount import StaticMount, StaticRecord
from fakes.waiting import BLOCKED_S, wait_until
from sheepfs.core.curves import Work
from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.traffic import Meter, Traffic
from sheepfs.core.wire import MAX_PAYLOAD
from storaged.monitoring.reports import MAX_TEXT, MAX_VDIS, MountReports
from storaged.net.server import Client


async def test_a_write_counts_once_on_each_of_its_nodes_and_a_read_on_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # No node counts what it does not do.
    monkeypatch.setattr("storaged.store.segments.view.View.show", lambda *_: [])
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        volume = await mount.start()
        await volume.attach()
        await mount.write(0, bytes(OBJECT_SIZE))
        await mount.flush()
        nodes = [node.server.traffic for node in cluster.nodes.values()]

        def counts() -> list[tuple[int, ...]]:
            return [(n.read.count, n.write.count, n.write.bytes, n.flush.count) for n in nodes]

        before = counts()
        for number in range(10):
            await mount.write(number * 4096, b"x" * 4096)
        for number in range(12):
            await mount.read(number * 4096, 4096)
        await mount.flush()
        after = counts()
        grown = [
            tuple(a - b for a, b in zip(*pair, strict=True))
            for pair in zip(after, before, strict=True)
        ]
        assert [row[1:] for row in grown] == [(10, 40_960, 1)] * 3
        assert sum(row[0] for row in grown) == 12
        assert sum(n.read.bytes for n in nodes) >= 12 * 4096


@pytest.mark.usefixtures("only_flushes_sync")
async def test_what_waits_for_the_disk_is_timed_from_its_receipt(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        volume = await mount.start()
        await volume.attach()
        await mount.write(0, b"x" * 4096)  # It syncs the object's mark.
        gate, waiting = threading.Event(), set()
        for node in cluster.nodes.values():
            disk = node.directory.disk

            def slow(fd, /, real=disk.fdatasync, node=node):
                waiting.add(id(node))
                gate.wait(BLOCKED_S)
                real(fd)

            disk.fdatasync = slow  # type: ignore[method-assign]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mount.flush)
            await wait_until(lambda: len(waiting) == len(cluster.nodes))
            began = trio.current_time()
            await wait_until(lambda: trio.current_time() > began + 0.1)
            gate.set()
        for node in cluster.nodes.values():
            assert node.server.traffic.flush.nanoseconds > 80_000_000


class _Connection:
    def __init__(self) -> None:
        self.connection = self
        self.closed = False


def client() -> Client:
    return cast(Client, _Connection())


def row(vdi: int, name: str = "vm", **more: Any) -> dict[str, Any]:
    return {"id": vdi, "name": name, **Traffic().encode(), **more}


def report(*rows: object, at: object = 1.0) -> dict[str, Any]:
    return {"client": "c", "mount": "host:1:/mnt", "at": at, "vdis": list(rows)}


def told(reports: MountReports) -> list[dict[str, Any]]:
    content: list[dict[str, Any]] = json.loads(reports.encoded())
    return content


def test_a_later_report_replaces_what_it_names_and_leaves_the_rest() -> None:
    reports, mount = MountReports(), client()
    reports.take(mount, report(row(1, "a"), row(2, "b"), at=1.0))
    reports.take(mount, report(row(2, "new"), at=2.0))
    (content,) = told(reports)
    assert content["at"] == 2.0
    assert {v["id"]: v["name"] for v in content["vdis"]} == {1: "a", 2: "new"}


def test_a_mounts_figures_go_with_its_connection() -> None:
    reports, gone, here = MountReports(), client(), client()
    reports.take(gone, report(row(1)))
    reports.take(here, report(row(2)))
    gone.connection.closed = True
    assert [v["id"] for content in told(reports) for v in content["vdis"]] == [2]


@pytest.mark.parametrize(
    "bad",
    [
        None,
        [],
        {},
        report(at="now"),
        report(at=float("inf")),
        {**report(), "vdis": {}},
        {**report(), "worst_s": float("nan")},
        report(row(1), 5),
        report(row(-1)),
        report(row(1 << 32)),
        report(row(1, name=None)),  # type: ignore[arg-type]
        report(row(1, read=None)),
        report({"id": 1, "name": "x"}),
    ],
)
def test_a_bad_report_is_refused_and_nothing_of_it_is_kept(bad: object) -> None:
    reports = MountReports()
    with pytest.raises(UsageError):
        reports.take(client(), bad)
    assert told(reports) == []


def test_what_a_mount_can_make_a_daemon_keep_is_bounded() -> None:
    reports, mount = MountReports(), client()
    for first in range(0, 3 * MAX_VDIS, 64):
        reports.take(mount, report(*(row(v, "n" * 10_000) for v in range(first, first + 64))))
    (content,) = told(reports)
    assert len(content["vdis"]) == MAX_VDIS
    assert {len(v["name"]) for v in content["vdis"]} == {MAX_TEXT}
    assert max(v["id"] for v in content["vdis"]) == 3 * MAX_VDIS - 1


def test_a_reply_that_would_be_too_long_says_what_it_leaves_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert storaged.monitoring.reports.MAX_REPLY_BYTES < MAX_PAYLOAD * 9 // 10
    monkeypatch.setattr(storaged.monitoring.reports, "MAX_REPLY_BYTES", 50_000)
    reports = MountReports()
    for _ in range(2):
        reports.take(client(), report(*(row(v, "n" * MAX_TEXT) for v in range(64))))
    assert len(reports.encoded()) < 51_000
    content = told(reports)
    assert sum(len(c["vdis"]) + c["left_out"] for c in content) == 128
    assert content[-1]["left_out"] > 0


def test_what_mounts_do_is_counted_from_their_first_report_on() -> None:
    def written(count: int) -> dict[str, Any]:
        return {"write": Meter([count], count * 4096, count * 1000).encode()}

    reports, mount = MountReports(), client()
    reports.take(mount, report(row(1, **written(100)), at=5.0))
    assert reports.work == Work(), "another daemon has counted that"
    reports.take(mount, report(row(1, **written(103)), row(2, **written(2)), at=6.0))
    assert reports.work == Work(0, 5, 0, 5 * 4096, 5000)
    reports.take(mount, report(row(1, **written(4)), at=7.0))
    assert reports.work.writes == 9, "the mount had forgotten the disk, and began anew"


def test_the_status_has_flushes_and_the_last_minutes_longest_request(monkeypatch) -> None:
    reports, mount = MountReports(), client()
    for at, worst_s, expected_s in ((1, 2.0, 2.0), (31, 0.5, 2.0), (62, 0.1, 0.5), (200, 0, 0)):
        monkeypatch.setattr(storaged.monitoring.reports, "wall_clock", lambda at=at: at)
        flushed = row(1, flush=Meter([at], 0, at * 1000).encode())
        reports.take(mount, {**report(flushed, at=at), "worst_s": worst_s})
        assert reports.status()["served_more"]["worst_s"] == expected_s
    assert Work.in_status(reports.status()) == Work(flushes=199, flush_nanoseconds=199_000)
    assert len(reports.status()["served"]) == 5, "a leader of release 0.4 fails on further keys"
