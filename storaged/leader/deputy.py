"""Watching the leader of a cluster that is too large for all to do so.

The leader's probers are its deputies: reports of its silence go to them.

Always holds: while the leader is silent to a deputy, that one watches all nodes, like a candidate
in Raft's pre-vote. So no sample of the nodes deposes a leader, and its successor begins with links
to all, and knows who else is silent.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

import trio

from sheepfs.core import heartbeat
from sheepfs.core.clustermap import NodeState
from sheepfs.core.outliers import probers
from sheepfs.core.records import LeaderRecord
from sheepfs.net.router import Router
from sheepfs.runtime.tasks import sleep_about
from storaged.leader.liveness import LATELY_S

LOOK_EVERY_S = 0.5
DOUBT_AFTER_S = 1.9
DOUBT_FOR_S = 3.0
"""Beyond the silence: a new leader must read etcd before it takes over what was heard."""


class Deputy:
    """Tells this daemon's router whom to watch besides its heartbeat peers."""

    def __init__(
        self, node: int, router: Router, leader: Callable[[], LeaderRecord | None]
    ) -> None:
        self._node = node
        self._router = router
        self._leader = leader
        self._as_of = 0, 0
        """The epoch and the leader for which `_is_deputy` holds."""
        self._is_deputy = self._watches_all = False
        self._doubted = -math.inf

    def sample(self) -> Collection[int] | None:
        """Return the nodes that this daemon watches; None if it watches all."""
        is_all = self._watches_all or heartbeat.is_full_mesh(self._router.map, self._node)
        return None if is_all else self._router.watched

    async def run(self) -> None:
        """Follow the leader and the map until cancelled."""
        while True:
            if heartbeat.is_full_mesh(self._router.map, self._node):
                await self._router.wait_map()
            else:
                self._look(trio.current_time())
                await sleep_about(LOOK_EVERY_S)

    def _look(self, now: float) -> None:
        router, leader = self._router, self._own_leader()
        if (
            leader
            and now - router.heard.get((leader.node, leader.incarnation), now) > DOUBT_AFTER_S
        ):
            self._doubted = now
        self._watches_all = now < self._doubted + DOUBT_FOR_S
        if not self._watches_all:
            router.watch_also([leader.node] if leader else [])
            return
        nodes = router.map.nodes
        others = [n for n in nodes if n != self._node and nodes[n].state is not NodeState.DOWN]
        router.watch_also(others)
        for node in others:
            # Until it answers, it counts against this daemon.
            router.heard.setdefault((node, nodes[node].incarnation), now - LATELY_S)

    def _own_leader(self) -> LeaderRecord | None:
        """Return the leader, if this daemon is one of its deputies."""
        cluster_map, leader = self._router.map, self._leader()
        if leader is None or leader.node not in cluster_map.nodes:
            return None
        if self._as_of != (cluster_map.epoch, leader.node):
            self._as_of = cluster_map.epoch, leader.node
            self._is_deputy = self._node in probers(cluster_map, leader.node)
        return leader if self._is_deputy else None
