"""What the nodes tell about their room. All moves of a process share the answers."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Iterable
from typing import Any
from weakref import WeakKeyDictionary

import trio

from sheepfs.core.errors import MALFORMED, SheepError
from sheepfs.core.room import room_of
from sheepfs.core.wire import Op
from sheepfs.net.router import Router

log = logging.getLogger(__name__)

STATUS_TIMEOUT_S = 2.0
SILENT_S = 15.0
"""How long a node that did not answer is left alone, since copies wait while it is asked."""


class _Report:
    """The last answer of one node."""

    def __init__(self) -> None:
        self.status: dict[str, Any] = {}
        self.asked_at = self.silent_until = -math.inf
        self.asking = trio.Lock()


_reports: WeakKeyDictionary[Router, defaultdict[int, _Report]] = WeakKeyDictionary()


async def statuses_since(
    router: Router, nodes: Iterable[int], since: float
) -> dict[int, dict[str, Any]]:
    """Return the nodes' STATUS, asked for after the time `since`. Silent nodes are left out."""
    reports = _reports.setdefault(router, defaultdict(_Report))
    found: dict[int, dict[str, Any]] = {}

    async def ask(node: int, report: _Report) -> None:
        async with report.asking:
            now = trio.current_time()
            if report.asked_at <= since:
                if now < report.silent_until or not (link := router.link(node)):
                    return
                try:
                    status = await link.call_json(Op.STATUS, timeout_s=STATUS_TIMEOUT_S)
                    report.status, report.asked_at = status | room_of(status)._asdict(), now
                except (SheepError, *MALFORMED) as error:
                    log.info("node %d did not report its room: %s", node, error)
                    report.silent_until = trio.current_time() + SILENT_S
                    return
            found[node] = report.status

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(ask, node, reports[node])
    return found
