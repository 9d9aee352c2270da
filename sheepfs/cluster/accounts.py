"""This mount's I/O statistics by VDI: for its metrics, and sent to daemons for `sheepctl top`.

Always holds:
- Counters only grow while the mount lives. They survive closing a VDI, for up to `KEPT` VDIs.
- A report says what has changed since the last one to the same daemon. Mounts are spread over the
  daemons, so that no daemon gets all reports.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import trio

from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import Op
from sheepfs.net.link import Link, ignore_answer, next_request
from sheepfs.net.router import Router
from sheepfs.runtime.tasks import sleep_about

KEPT = 256
"""Number of VDIs above which the statistics of closed ones are evicted."""
REPORT_S = 1.0
ROWS_AT_ONCE = 16
"""VDIs in one message: some 0.2 ms of the event loop."""


class Account(NamedTuple):
    """One VDI or snapshot of this mount."""

    item: int
    name: str
    traffic: Traffic
    stalled: bool
    is_limited: bool = False
    """Requests are queued at its own limit."""
    pool: int = 0
    """0 once it is closed."""


class Accounts:
    """The mount's figures by VDI."""

    def __init__(self) -> None:
        self._traffic: dict[int, Traffic] = {}
        self._names: dict[int, str] = {}

    def open(self, item: int, name: str, in_use: Collection[int]) -> Traffic:
        """Return the statistics of a VDI being opened; may evict the oldest unused entry."""
        traffic = self._traffic.pop(item, None) or Traffic()
        self._traffic[item] = traffic
        self._names[item] = name
        if len(self._traffic) > KEPT:
            unused = (other for other in self._traffic if other not in in_use and other != item)
            if (oldest := next(unused, None)) is not None:
                del self._traffic[oldest], self._names[oldest]
        return traffic

    def renamed(self, item: int, name: str) -> None:
        """From now on a VDI is shown under another name."""
        if item in self._names:
            self._names[item] = name

    def rows(self) -> Iterator[tuple[int, str, Traffic]]:
        """Yield (id, name, figures) of all."""
        for item, traffic in list(self._traffic.items()):
            yield item, self._names[item], traffic


class Reporter:
    """Reports changes to one daemon every second.

    Args:
        look: sees the rows each second, and returns the longest request since, in seconds.
    """

    def __init__(
        self,
        router: Router,
        mount: str,
        rows: Callable[[], Iterator[Account]],
        look: Callable[[list[Account]], float] = lambda rows: 0.0,
    ) -> None:
        self._router = router
        self._mount = mount
        self._rows = rows
        self._look = look
        self._link: Link | None = None
        self._reported: dict[int, tuple[str, int]] = {}

    async def run(self) -> None:
        """Report until cancelled."""
        while True:
            await sleep_about(REPORT_S)
            await self.report()

    async def report(self) -> None:
        """Send one report, without waiting for the answer."""
        rows = list(self._rows())
        worst_s = round(self._look(rows), 6)
        link = self._pick_link()
        if link is None:
            return
        if link is not self._link:
            self._link = link
            self._reported.clear()
        at = trio.current_time()
        changed = self._take_changed(rows)
        for first in range(0, max(1, len(changed)), ROWS_AT_ONCE):
            body = self._encode(at, changed[first : first + ROWS_AT_ONCE], worst_s)
            link.request(Op.REPORT, next_request(), ignore_answer, body)
            await trio.lowlevel.checkpoint()

    def _pick_link(self) -> Link | None:
        links = self._router.links
        nodes = sorted(node for node in self._router.watched if node in links)
        return links[nodes[int(self._router.client, 16) % len(nodes)]] if nodes else None

    def _take_changed(self, rows: list[Account]) -> list[Account]:
        """Return the rows that have changed since the last call; forget those that are gone."""
        former = self._reported
        self._reported = {row.item: (row.name, row.traffic.total) for row in rows}
        return [row for row in rows if former.get(row.item) != self._reported[row.item]]

    def _encode(self, at: float, rows: list[Account], worst_s: float) -> bytes:
        """Encode a report. An empty one says that nothing has changed."""
        vdis: list[dict[str, Any]] = [
            {"id": row.item, "name": row.name, **row.traffic.encode()} for row in rows
        ]
        content = {"client": self._router.client, "mount": self._mount, "at": at, "vdis": vdis}
        if worst_s:
            content["worst_s"] = worst_s
        return json.dumps({"traffic": content}, separators=(",", ":")).encode()
