"""The leader's view of nodes that keep pausing: an event for each, and a charge for the worst."""

from __future__ import annotations

import logging
from math import inf

import trio

from sheepfs.core.clustermap import ClusterMap, Sickness
from sheepfs.core.node_status import Statuses, reports_of
from sheepfs.core.pauses import WINDOW_S
from sheepfs.core.pausing_nodes import PausingNode, find_pausing
from sheepfs.monitoring.logs import fields

log = logging.getLogger(__name__)


class PauseWatch:
    """Judges the reports that the leader polls anyway."""

    def __init__(self) -> None:
        self._severe: dict[int, tuple[Sickness, float]] = {}
        """Node -> why it should be out, and when its next pause is overdue."""
        self._last_found: dict[int, float] = {}

    def take(self, cluster_map: ClusterMap, statuses: Statuses) -> None:
        """Take the answers of one poll."""
        now = trio.current_time()
        self._severe = {}
        for found in find_pausing(cluster_map, reports_of(statuses)):
            if found.is_outlier:
                self._tell(found, now)
            if found.is_severe and found.pauses.next_within_s:
                sickness = Sickness(cluster_map.nodes[found.node].incarnation, found.reason)
                self._severe[found.node] = sickness, now + found.pauses.next_within_s

    def severe(self) -> dict[int, Sickness]:
        """Return the nodes that should be out, because they will probably pause again."""
        now = trio.current_time()
        return {node: why for node, (why, until) in self._severe.items() if now < until}

    def _tell(self, found: PausingNode, now: float) -> None:
        if now - self._last_found.get(found.node, -inf) > WINDOW_S:
            log.warning(
                "writes wait for node %d: %s", found.node, found.reason,
                extra=fields(event="pausing", node=found.node),
            )  # fmt: skip
        self._last_found[found.node] = now
