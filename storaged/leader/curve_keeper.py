"""Keeps the curves of the cluster's last hour, day, week and month, while this daemon leads.

Always holds:
- One transaction a minute, of a few hundred bytes; nobody waits for it.
- It uses only counters that the nodes keep anyway.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import trio

from sheepfs.core.curves import HOUR, CurvePoint, Curves, due, extended, point
from sheepfs.core.errors import MALFORMED, SheepError
from sheepfs.metadata.curve_points import CurvePoints
from sheepfs.net.router import Router
from sheepfs.runtime.tasks import wall_clock
from storaged.leader.statuses import ask_others

log = logging.getLogger(__name__)


class CurveKeeper:
    """Writes a point each minute; those of the longer spans are made of these.

    Args:
        own: returns this node's STATUS.
        wall: seconds since 1970, for the points' timestamps.
    """

    def __init__(
        self,
        node: int,
        own: Callable[[], dict[str, Any]],
        router: Router,
        is_leader: Callable[[], bool],
        points: CurvePoints,
        wall: Callable[[], float] = wall_clock,
    ) -> None:
        self._node = node
        self._own = own
        self._router = router
        self._is_leader = is_leader
        self._points = points
        self._wall = wall
        self._known: Curves | None = None
        """What is in etcd; None: it has yet to be read, as another daemon may have led."""

    async def run(self) -> None:
        """Write until cancelled."""
        before: dict[int, dict[str, Any]] = {}
        asked_at = 0.0
        while True:
            await trio.sleep(HOUR.step_s - self._wall() % HOUR.step_s)
            if not self._is_leader():
                before, self._known = {}, None
                continue
            former, former_at = before, asked_at
            before, asked_at = await ask_others(self._router, self._node), trio.current_time()
            try:
                before[self._node] = self._own()
                if former:
                    at = self._wall() // HOUR.step_s * HOUR.step_s
                    await self._keep(point(at, asked_at - former_at, former, before))
            except (SheepError, *MALFORMED) as error:
                log.debug("cannot record a history sample: %s", error)
                self._known = None

    async def _keep(self, latest: CurvePoint) -> None:
        if self._known is None:
            self._known = await self._points.all(latest.at)
        made = {HOUR.name: latest}
        made |= due(extended(self._known, made), latest.at)
        await self._points.add(made)
        self._known = extended(self._known, made)
