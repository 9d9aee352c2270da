"""How long nodes have been down. Pure, and independent of wall clocks.

Always holds:
- Downtime counts from when this daemon learned of it. So a node is never given up too soon, even if
  this leader or the previous one has a wrong clock.
- Followers track it too, so a new leader continues with what it saw before.
- A node whose drive has failed is given up at once, unless its host is in maintenance.
- The nodes of a host stop and start seconds apart. So that none gets the groups of another, they
  are given up together, and the first that returns starts a new wait for the others.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping

from sheepfs.core.clustermap import Node, NodeState
from sheepfs.core.records import NodeWish
from storaged.leader.nodes import Wishes

TOGETHER_S = 60.0
"""The nodes of a host stop, and start, within this time of each other."""


class Downtimes:
    """The nodes that are down, and when this daemon first saw that."""

    def __init__(self) -> None:
        self._since: dict[tuple[int, int, float], float] = {}
        """(node, its run, `down_since`, which only identifies the outage) -> first seen."""
        self._looked_at: tuple[object, object] = None, None
        self._dark: set[str] = set()
        """The zones in which no node is up."""
        self._last_of_host: dict[int, float] = {}
        """Node of a dark zone -> when the last of those went down that went together with it."""
        self._host_back: dict[int, float] = {}
        """Down node -> when the first node of its dark zone returned."""

    def look(self, nodes: Mapping[int, Node], now: float, sick: Collection[int] = ()) -> None:
        """Update from the newest map; `now` is from a monotonic clock. Sick nodes count as down."""
        if self._looked_at[0] is nodes and self._looked_at[1] is sick:
            return
        self._looked_at = nodes, sick
        down = [
            (node.id, node.incarnation, node.down_since)
            for node in nodes.values()
            if node.state is NodeState.DOWN or node.id in sick
        ]
        self._since = {absence: self._since.get(absence, now) for absence in down}
        self._look_at_hosts(nodes, now)

    def _look_at_hosts(self, nodes: Mapping[int, Node], now: float) -> None:
        since = {node: seen for (node, _, _), seen in self._since.items()}
        down: dict[str, list[int]] = defaultdict(list)
        for node in since:
            down[nodes[node].zone].append(node)
        dark = down.keys() - {n.zone for n in nodes.values() if n.state is not NodeState.DOWN}
        self._host_back = {n: back for n, back in self._host_back.items() if n in since}
        self._host_back |= {n: now for zone in self._dark - dark for n in down.get(zone, ())}
        self._last_of_host = {
            node: max(since[n] for n in down[zone] if since[n] <= since[node] + TOGETHER_S)
            for zone in dark
            for node in down[zone]
        }
        self._dark = dark

    def longer_than(self, limit_s: float, now: float) -> list[int]:
        """Return the nodes that have been down for so long, in maintenance or not."""
        return [node for (node, _, _), since in self._since.items() if now - since >= limit_s]

    def left_s(self, out_after_s: float, wishes: Wishes, now: float) -> dict[int, float]:
        """Return down node -> seconds until it is given up; 0 if it already is.

        Args:
            out_after_s: how long a node may be down by default.
        """
        left = {}
        for (node, run, _), since in self._since.items():
            wish = wishes.get(node)
            until = since + _patience_s(wish, run, out_after_s)
            if not (wish and wish.drive_failure(run)):
                until += self._last_of_host.get(node, since) - since
                if node in self._host_back:
                    until = max(until, self._host_back[node] + max(out_after_s, TOGETHER_S))
            left[node] = max(0.0, until - now)
        return left


def _patience_s(wish: NodeWish | None, run: int, out_after_s: float) -> float:
    if wish is None:
        return out_after_s
    return max(0.0 if wish.drive_failure(run) else out_after_s, wish.may_be_down_s(run))
