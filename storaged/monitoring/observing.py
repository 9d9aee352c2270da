"""A daemon's part in finding sick nodes: it observes, probes on request, and relays reports."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any

import trio

from sheepfs.core.clustermap import NodeState
from sheepfs.core.outliers import Observation, probers
from sheepfs.core.pauses import PauseLog
from sheepfs.core.wire import Op
from sheepfs.net.link import Link, ignore_answer, next_request
from sheepfs.net.observer import Observer
from sheepfs.net.probes import LOOK_EVERY_S
from sheepfs.net.router import Router
from storaged.leader.leader import Leader

RELAYED_ALIKE = 4
SILENCE_S = 0.5
"""A ping that takes longer has met a silence. One lost packet costs TCP only 0.2 s."""
BUSY_LINK_BYTES = 1 << 20
"""A ping that has queued behind so much data shows a busy link, not a silent one."""


class Observing:
    """Connects this daemon's observer, those of other programs, and the leader."""

    def __init__(self, node: int, router: Router, leader: Leader) -> None:
        self._node = node
        self._router = router
        self._leader = leader
        self._observer = Observer(router, f"node {node}", node=node, on_observation=self._own)
        self._turn = 0.0
        self._relayed: Counter[tuple[int, ...]] = Counter()
        self._silences: defaultdict[tuple[int, int], PauseLog] = defaultdict(PauseLog)
        """By node and incarnation."""
        self.run = self._observer.run
        router.on_ping = self._note_ping

    def status(self) -> dict[str, Any]:
        """Return the fields of `NodeReport` about other nodes' silences."""
        now, nodes = trio.current_time(), self._router.map.nodes
        for node, incarnation in list(self._silences):
            if node not in nodes or nodes[node].incarnation != incarnation:
                del self._silences[node, incarnation]
        found = {node: log.summary(now) for (node, _), log in self._silences.items()}
        return {
            "pinged": list(self._router.watched),
            "silences": {node: pauses for node, pauses in found.items() if pauses.times},
        }

    def _note_ping(self, link: Link, took_s: float, ahead_bytes: int) -> None:
        if took_s <= SILENCE_S or ahead_bytes >= BUSY_LINK_BYTES:
            return
        node = self._router.map.nodes.get(link.node)
        if node and node.state is not NodeState.RECOVERING:  # A resync may fill its port.
            self._silences[link.node, link.incarnation].add(took_s, trio.current_time())

    def take(self, observation: Observation, relayed: bool) -> None:
        """Take the report of another program."""
        if observation.node not in self._router.map.nodes:
            return
        if not relayed and observation.is_suspicious:
            self._observer.suspect(
                observation.node, observation.wait_s if observation.writes else None
            )
        self._leader.observed(observation)
        if not relayed and self._is_news(observation):
            self._relay(observation)

    def _own(self, observation: Observation) -> None:
        self._leader.observed(observation)
        if observation.is_suspicious or observation.probes.samples:
            self._relay(observation)

    def _is_news(self, observation: Observation) -> bool:
        """Return whether few like it were relayed in this round: a thousand mounts may agree."""
        turn = trio.current_time() // LOOK_EVERY_S
        if turn != self._turn:
            self._turn = turn
            self._relayed.clear()
        is_prober = observation.observer_node in probers(self._router.map, observation.node)
        verdict = observation.writes, observation.is_unreachable, observation.is_cut
        kind = observation.node, is_prober, *verdict
        self._relayed[kind] += 1
        return self._relayed[kind] <= RELAYED_ALIKE

    def _relay(self, observation: Observation) -> None:
        """Pass a report on to the leader: its observer may not know or reach that node."""
        leader = self._leader.known_leader
        if leader is not None and (link := self._router.link(leader.node)):
            link.request(Op.REPORT, next_request(), ignore_answer, observation.encode(relayed=True))
