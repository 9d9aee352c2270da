"""Reports of finished resyncs, collected so that many promotions share an epoch. Pure.

Always holds:
- A report that clients may be waiting for is due at once, and so is the last one that is expected.
- No report waits for longer than `LONGEST_S`, and any other news takes all along.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable

from sheepfs.core.clustermap import ClusterMap, NodeState
from storaged.leader.view import Joined

LONGEST_S = 10.0
MOST = 0.75
STRAGGLERS_S = 2.0
"""The longest wait once `MOST` of the expected reports are in."""
QUICK_S = 5.0
TOP_SPEED = 8
"""Moves that end within `QUICK_S` cost more in epochs than in data. Twice as many follow them, up
to this factor."""


class Promotions:
    """The reports that a leader has not acted upon yet. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._map = ClusterMap(0, "")
        self._reports: dict[Joined, float] = {}
        """Report -> when it first came, the oldest first."""
        self._expected: set[Joined] = set()
        self._arrived = 0
        self._most_since = math.inf
        self._is_urgent = False
        self._began = -math.inf
        """When a resync began last."""
        self._speed = 1

    @property
    def reports(self) -> list[Joined]:
        """All that wait."""
        return list(self._reports)

    @property
    def expects_any(self) -> bool:
        """Whether some node resyncs."""
        return bool(self._expected)

    def follow(self, cluster_map: ClusterMap, now: float) -> None:
        """Take the newest map."""
        if cluster_map.epoch != self._map.epoch:
            expected = _expected(cluster_map)
            if not expected <= self._expected:
                self._began = now
            self._map, self._expected = cluster_map, expected
            self._count()

    def add(self, reports: Iterable[Joined], now: float) -> bool:
        """Take reports; return whether a decision is due sooner because of them."""
        before = self._due_at()
        for report in reports:
            if report not in self._reports:
                self._reports[report] = now
                self._note(report)
        return self._due_at() < before

    def is_due(self, now: float) -> bool:
        """Return whether the reports are worth an epoch of their own."""
        return now >= self._due_at()

    def speed(self, now: float) -> int:
        """Return the factor for the limits on moves, for a decision that takes the reports now."""
        is_quick = self._has_most and now - self._began < QUICK_S
        return min(2 * self._speed, TOP_SPEED) if is_quick else 1

    def done(self, reports: Collection[Joined], speed: int) -> None:
        """Forget the reports that a decision took, at that speed."""
        if reports:
            self._speed = speed
            for report in reports:
                self._reports.pop(report, None)
            self._count()

    @property
    def _has_most(self) -> bool:
        return self._arrived >= MOST * len(self._expected) > 0

    def _due_at(self) -> float:
        first = next(iter(self._reports.values()), math.inf)
        if self._is_urgent or self._arrived == len(self._expected):
            return first
        return min(first + LONGEST_S, self._most_since + STRAGGLERS_S)

    def _count(self) -> None:
        self._arrived, self._most_since, self._is_urgent = 0, math.inf, False
        for report in self._reports:
            self._note(report)

    def _note(self, report: Joined) -> None:
        self._arrived += report in self._expected
        if self._has_most:
            self._most_since = min(self._most_since, self._reports[report])
        self._is_urgent |= _is_urgent(self._map, report)


def _is_urgent(cluster_map: ClusterMap, report: Joined) -> bool:
    pool, pg = report.pool, report.pg
    groups = cluster_map.pools.get(pool, ())
    if not 0 <= pg < len(groups):
        return False
    # A full or sick member is kept only until another one can take writes in its place.
    nodes, sick = cluster_map.nodes, cluster_map.sick
    return (
        report.changed < 0
        or cluster_map.mark(pool, pg).is_resumed
        or not cluster_map.writable(pool, pg)
        or any(n in sick or nodes[n].is_full for n in groups[pg].sync)
    )


def _expected(cluster_map: ClusterMap) -> set[Joined]:
    """Return the reports that are to come. A full node waits for room, and sends none."""
    runs = {
        n: node.incarnation
        for n, node in cluster_map.nodes.items()
        if node.state is not NodeState.DOWN and not node.is_full
    }
    return {
        Joined(n, runs[n], pool, pg, group.changed)
        for pool, groups in cluster_map.pools.items()
        for pg, group in enumerate(groups)
        for n in group.joining
        if n in runs
    } | {
        Joined(slot.node, runs[slot.node], number, pg, stripe.changed)
        for number, pool in cluster_map.cold.items()
        for pg, stripe in enumerate(pool.stripes)
        for slot in stripe.slots
        if not slot.is_filled and slot.node is not None and slot.node in runs
    }
