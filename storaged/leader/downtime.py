"""How long nodes have been down. Pure, and independent of wall clocks.

Always holds:
- Downtime counts from when this daemon learned of it. So a node is never given up too soon, even if
  this leader or the previous one has a wrong clock.
- Followers track it too, so a new leader continues with what it saw before.
- A node whose drive has failed is given up at once, unless its host is in maintenance.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from sheepfs.core.clustermap import Node, NodeState
from sheepfs.core.records import NodeWish
from storaged.leader.nodes import Wishes


class Downtimes:
    """The nodes that are down, and when this daemon first saw that."""

    def __init__(self) -> None:
        self._since: dict[tuple[int, int, float], float] = {}
        """(node, its run, `down_since`, which only identifies the outage) -> first seen."""
        self._looked_at: tuple[object, object] = None, None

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

    def longer_than(self, limit_s: float, now: float) -> list[int]:
        """Return the nodes that have been down for so long, in maintenance or not."""
        return [node for (node, _, _), since in self._since.items() if now - since >= limit_s]

    def left_s(self, out_after_s: float, wishes: Wishes, now: float) -> dict[int, float]:
        """Return down node -> seconds until it is given up; 0 if it already is.

        Args:
            out_after_s: how long a node may be down by default.
        """
        return {
            node: max(0.0, since + _patience_s(wishes.get(node), run, out_after_s) - now)
            for (node, run, _), since in self._since.items()
        }


def _patience_s(wish: NodeWish | None, run: int, out_after_s: float) -> float:
    if wish is None:
        return out_after_s
    return max(0.0 if wish.drive_failure(run) else out_after_s, wish.may_be_down_s(run))
