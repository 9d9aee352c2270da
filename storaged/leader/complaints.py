"""The newest reports of observers about suspected nodes, as one daemon has received them.

Always holds: what observers can make a daemon keep is bounded, and expires within seconds.
"""

from __future__ import annotations

from typing import NamedTuple

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.node_status import Trouble
from sheepfs.core.outliers import CUT_S, SILENT_S, Observation
from storaged.leader.reachability import Run

FRESH_S = 2.0
"""Observers report twice a second."""
MAX_REPORTS = 4096
SHOWN_AFTER_S = 10.0
MAX_SHOWN = 20


class _Report(NamedTuple):
    observation: Observation
    received: float
    since: float
    """When its observer began to complain; its arrival if it has no complaint."""


class Complaints:
    """One report for each observer and node."""

    def __init__(self) -> None:
        self._reports: dict[tuple[str, int], _Report] = {}
        """Oldest first."""

    def take(self, observation: Observation) -> None:
        """Keep a report in place of its observer's last one about that node."""
        now = trio.current_time()
        self._expire()
        key = observation.observer, observation.node
        last = self._reports.pop(key, None)
        since = last.since if last and _complaint(last.observation, 0.0) else now
        if len(self._reports) < MAX_REPORTS:
            self._reports[key] = _Report(observation, now, since)

    def _expire(self) -> None:
        oldest = trio.current_time() - FRESH_S
        while self._reports and self._reports[key := next(iter(self._reports))].received < oldest:
            del self._reports[key]

    def about(self, cluster_map: ClusterMap) -> dict[int, list[Observation]]:
        """Return node -> the reports about the run that the map names."""
        self._expire()
        found: dict[int, list[Observation]] = {}
        for observation, *_ in self._reports.values():
            node = cluster_map.nodes.get(observation.node)
            if node is not None and node.incarnation == observation.incarnation:
                found.setdefault(node.id, []).append(observation)
        return found

    def is_silent_to_others(self, run: Run, me: int, cluster_map: ClusterMap | None = None) -> bool:
        """Return whether a daemon other than `me` has lost a run, and hears most hosts.

        The daemons of one host all lose a run when the link between the two hosts is cut. So
        unless the map has only one zone, that daemon must be in another zone than `me`.
        """
        self._expire()
        zones = {node.id: node.zone for node in cluster_map.nodes.values()} if cluster_map else {}
        is_one_host = len(set(zones.values())) <= 1
        return any(
            (each.node, each.incarnation) == run and each.silent_s > SILENT_S and each.hears_others
            for each, *_ in self._reports.values()
            if each.observer_node not in (0, me)
            if is_one_host or zones.get(each.observer_node) != zones.get(me)
        )

    def lasting(self, cluster_map: ClusterMap, slow_s: float) -> list[Trouble]:
        """Describe the trouble that lasts, with nodes that do not count as sick (I12)."""
        self._expire()
        began = trio.current_time() - SHOWN_AFTER_S
        lines = [
            _complaint(observation, slow_s)
            for observation, _, since in self._reports.values()
            if since < began and not cluster_map.sickness(observation.node)
        ]
        return sorted(filter(None, lines), key=lambda each: each.text)[:MAX_SHOWN]


def _complaint(observation: Observation, slow_s: float) -> Trouble | None:
    who = observation.observer if observation.observer_node else f"the mount {observation.observer}"
    if observation.silent_s > CUT_S:
        text = f"{who} cannot reach node {observation.node}: check the network between them"
        return Trouble("node-unreachable", str(observation.node), text)
    probes = observation.probes
    if probes.is_slow() and probes.is_slow(slow_s) and not observation.is_busy:
        text = (
            f"node {observation.node} is slow for {who}: probes take"
            f" {probes.upper_s * 1000:.0f} ms, {probes.peers_s * 1000:.0f} ms on other nodes"
        )
        return Trouble("node-slow", str(observation.node), text)
    return None
