"""The leader writes the curves of the last hour, day and month; they outlive it."""

from __future__ import annotations

from typing import Any, cast

import trio

from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.curves import DAY, HOUR, MONTH, CurvePoint, Curves
from sheepfs.metadata.curve_points import CurvePoints
from sheepfs.metadata.transactions import Records
from sheepfs.net.router import Router
from storaged.leader.curve_keeper import CurveKeeper

NOW = 1.7e9 // MONTH.step_s * MONTH.step_s
"""Seconds since 1970, when a test begins: all spans take a step."""
MIB = 1 << 20


class _NoOthers:
    """The links of a node that is alone."""

    map = ClusterMap(1, "c" * 32)


class Node:
    """A node that may lead, and does 10 writes of 1 MiB a second."""

    def __init__(self, etcd: FakeEtcd, number: int) -> None:
        began_at = trio.current_time()
        self.is_leader = False
        self.points = CurvePoints(Records(etcd, KEYS))
        self.keeper = CurveKeeper(
            *(number, self._status, cast(Router, _NoOthers()), lambda: self.is_leader),
            *(self.points, lambda: NOW + trio.current_time() - began_at),
        )

    def _status(self) -> dict[str, Any]:
        writes = round(10 * trio.current_time())
        served = {"reads": 0, "writes": writes, "read_bytes": 0, "written_bytes": writes * MIB}
        return {
            **{"incarnation": 1, "pulled_bytes": 5 * writes, "total": 1000, "free": 400},
            "served": {**served, "nanoseconds": writes * 2_000_000},
        }


async def _curves(node: Node, after_s: float) -> Curves:
    await trio.sleep(after_s)
    return await node.points.all(NOW + trio.current_time())


async def test_each_minute_is_kept_whoever_leads(
    fake_etcd: FakeEtcd, autojump_clock: trio.testing.MockClock
) -> None:
    first, second = Node(fake_etcd, 1), Node(fake_etcd.server.client(), 2)
    async with trio.open_nursery() as nursery:
        for node in (first, second):
            nursery.start_soon(node.keeper.run)
        first.is_leader = True
        began = fake_etcd.server.revision
        curves = await _curves(first, 1830)
        assert len(curves[HOUR.name]) == 29, "rates need two looks"
        assert fake_etcd.server.revision - began == 29, "one transaction a minute"
        latest = curves[HOUR.name][-1]
        assert latest == CurvePoint(
            NOW + 1800, 0.0, 10.0, 0.0, 10.0 * MIB, 0.002, 50.0, used=600, total=1000
        )
        first.is_leader, second.is_leader = False, True
        curves = await _curves(second, 3 * 3600)
        assert len(curves[HOUR.name]) == HOUR.steps
        assert [one.at for one in curves[DAY.name]] == [NOW + 900 * n for n in range(1, 15)]
        assert {one.writes for one in curves[DAY.name]} == {10.0}
        nursery.cancel_scope.cancel()


async def test_what_is_kept_is_bounded(fake_etcd: FakeEtcd) -> None:
    points = CurvePoints(Records(fake_etcd, KEYS))
    for number in range(2 * DAY.steps):
        await points.add({DAY.name: CurvePoint(NOW + number * DAY.step_s, total=1 << 50)})
    last = NOW + (2 * DAY.steps - 1) * DAY.step_s
    found = (await points.all(last))[DAY.name]
    assert [one.at for one in found][:: DAY.steps - 1] == [last - DAY.length_s + DAY.step_s, last]
    kept = [kv for key, kv in fake_etcd.server.keys.items() if key.startswith(KEYS.curves)]
    assert len(kept) == DAY.steps
    assert max(len(kv.value) for kv in kept) < 300
