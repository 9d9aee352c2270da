"""The leader's poll of all nodes, for their disk usage, log positions and pauses."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import trio

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import MALFORMED, SheepError
from sheepfs.core.room import Room, Usage, portions, room_of, usage_of
from sheepfs.monitoring.logs import Complaint
from sheepfs.net.router import Router
from sheepfs.runtime.tasks import sleep_about
from storaged.leader.pause_watch import PauseWatch
from storaged.leader.statuses import ask_nodes, ask_others
from storaged.membership.log_positions import LogPositions

log = logging.getLogger(__name__)

ASK_EVERY_S = 10.0


class Rooms:
    """Each node's last reported disk usage; empty unless this daemon leads.

    `own` returns this node's STATUS, or raises DiskError.

    Attributes:
        portions: of the nodes in `seen`, to be added up.
        usage: of the same nodes.
    """

    def __init__(
        self,
        node: int,
        own: Callable[[], dict[str, Any]],
        router: Router,
        is_leader: Callable[[], bool],
        positions: LogPositions,
    ) -> None:
        self.seen: dict[int, Room] = {}
        self.portions: dict[int, Room] = {}
        self.usage: dict[int, Usage] = {}
        self.pauses = PauseWatch()
        self._positions = positions
        self._node = node
        self._own = own
        self._router = router
        self._is_leader = is_leader

    async def run(self) -> None:
        """Poll the nodes while this daemon leads."""
        async with trio.open_nursery() as nursery:
            await self._poll(nursery)

    async def _poll(self, nursery: trio.Nursery) -> None:
        complaint = Complaint()
        while True:
            await sleep_about(ASK_EVERY_S)
            statuses = await self._ask_all() if self._is_leader() else {}
            if statuses:
                # In a task of its own: a sick node must not delay the record of log positions.
                nursery.start_soon(self._judge_pauses, statuses)
            self.seen = {node: room_of(status) for node, status in statuses.items()}
            self.portions = portions(statuses)
            self.usage = {node: usage_of(status) for node, status in statuses.items()}
            try:
                # A daemon of release 64228979 reports none, and so always counts as current.
                polled = {n: int(status.get("log_position", 0)) for n, status in statuses.items()}
                await self._positions.record_polled(polled)
            except (SheepError, *MALFORMED) as error:
                if complaint.due():
                    log.warning("cannot record the nodes' log positions: %s", error)

    async def _judge_pauses(self, statuses: dict[int, dict[str, Any]]) -> None:
        """Also ask the sick nodes that are out, to learn whether they still pause."""
        nodes, sick = self._router.map.nodes, self._router.map.sick
        out = [n for n in sick if n in nodes and nodes[n].state is NodeState.DOWN]
        of_sick = await ask_nodes(self._router, out)
        with suppress(*MALFORMED):
            self.pauses.take(self._router.map, statuses | of_sick)

    async def _ask_all(self) -> dict[int, dict[str, Any]]:
        found: dict[int, dict[str, Any]] = {}
        if self._node in self._router.map.nodes:
            with suppress(SheepError):  # A failed disk ends the daemon by itself.
                found[self._node] = self._own()
        statuses = await ask_others(self._router, self._node)
        for node, status in statuses.items():
            with suppress(*MALFORMED):
                if usage_of(status).room.total:
                    found[node] = status
        return found
