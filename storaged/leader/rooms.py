"""The disk usage of all nodes: the leader polls them directly, not through etcd."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import trio

from sheepfs.core.errors import MALFORMED, SheepError
from sheepfs.core.room import Room, portions, room_of
from sheepfs.net.router import Router
from sheepfs.tasks import sleep_about
from storaged.leader.statuses import ask_others

ASK_EVERY_S = 10.0


class Rooms:
    """Each node's last reported disk usage; empty unless this daemon leads.

    `own` returns this node's room (DiskError), which is on `file_system`.

    Attributes:
        portions: of the nodes in `seen`, to be added up.
    """

    def __init__(
        self,
        node: int,
        own: Callable[[], Room],
        router: Router,
        is_leader: Callable[[], bool],
        file_system: str = "",
    ) -> None:
        self.seen: dict[int, Room] = {}
        self.portions: dict[int, Room] = {}
        self._file_system = file_system
        self._undiverged: set[tuple[int, int]] = set()
        """The runs that reported no diverged copies in the last poll."""
        self._polled = -math.inf
        self._node = node
        self._own = own
        self._router = router
        self._is_leader = is_leader

    async def run(self) -> None:
        """Poll the nodes while this daemon leads."""
        while True:
            await sleep_about(ASK_EVERY_S)
            statuses = await self._ask_all() if self._is_leader() else {}
            self.seen = {node: room_of(status) for node, status in statuses.items()}
            self.portions = portions(statuses)

    def may_have_diverged(self) -> list[int]:
        """Return the nodes that no recent poll has found free of diverged copies."""
        cleared = self._undiverged if trio.current_time() < self._polled + 2 * ASK_EVERY_S else ()
        nodes = self._router.map.nodes.values()
        return [n.id for n in nodes if (n.id, n.incarnation) not in cleared]

    async def _ask_all(self) -> dict[int, dict[str, Any]]:
        found: dict[int, dict[str, Any]] = {}
        if self._node in self._router.map.nodes:
            with suppress(SheepError):  # A failed disk ends the daemon by itself.
                found[self._node] = {**self._own()._asdict(), "file_system": self._file_system}
        nodes, began = self._router.map.nodes, trio.current_time()
        statuses = await ask_others(self._router, self._node)
        cleared = (node for node, status in statuses.items() if not status.get("diverged"))
        self._undiverged, self._polled = {(n, nodes[n].incarnation) for n in cleared}, began
        for node, status in statuses.items():
            with suppress(*MALFORMED):
                if room_of(status).total:
                    found[node] = status
        return found
