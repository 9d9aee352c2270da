"""Each disk's load over the last hour.

This is kept for programs that were written for release 0.4; the pages use console.history_views.
After `want`, it asks the nodes every minute for an hour, and keeps the answers in memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import trio

from sheepfs.admin.base.session import Session
from sheepfs.admin.health.history.traffic import Load, TrafficMonitor, TrafficRates
from sheepfs.core.curves import HOUR, CurvePoint
from sheepfs.core.errors import SheepError
from sheepfs.runtime.tasks import plain_errors

WANTED_S = HOUR.length_s
MOST_DISKS = 1000
"""Only this many of each minute's busiest disks are kept, which bounds the memory."""


class _Minute(NamedTuple):
    """The load by disk id. A disk that is missing was idle if `is_complete`, else it is unknown."""

    busy: Mapping[int, CurvePoint]
    is_complete: bool


class DiskHistory:
    """Samples the load of all disks. `mark` changes with each sample."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._minutes: deque[_Minute] = deque(maxlen=HOUR.steps - 1)
        self._wanted = trio.Event()
        self._wanted_until = 0.0
        self.mark = 0

    def want(self) -> None:
        """Start recording, or go on for longer."""
        self._wanted_until = trio.current_time() + WANTED_S
        self._wanted.set()

    async def run(self) -> None:
        """Record whenever that is wanted, until cancelled."""
        while True:
            await self._wanted.wait()
            await self._record()
            self._wanted = trio.Event()
            self._minutes.clear()

    async def _record(self) -> None:
        working: TrafficMonitor | None = None
        while trio.current_time() < self._wanted_until:
            next_at = trio.current_time() + HOUR.step_s
            minute = _Minute({}, is_complete=False)
            # After a failure, start anew: the next rate would otherwise span several minutes.
            monitor, working = working, None
            with trio.move_on_at(next_at), suppress(SheepError), plain_errors():
                if monitor is None:
                    monitor = TrafficMonitor(self._session)
                    await monitor.begin()
                else:
                    minute = _minute(await monitor.rates())
                working = monitor
            self._minutes.appendleft(minute)
            self.mark += 1
            await trio.sleep_until(next_at)

    def of_disk(self, vdi: int, now: float) -> list[CurvePoint]:
        """Return a point for each past minute in which a disk's load is known, the oldest first."""
        return [
            replace(minute.busy.get(vdi, CurvePoint(0)), at=now - age * HOUR.step_s)
            for age, minute in enumerate(self._minutes, 1)
            if minute.is_complete or vdi in minute.busy
        ][::-1]


def _minute(rates: TrafficRates) -> _Minute:
    busy = [one for one in rates.vdis if one.load.read.per_s or one.load.write.per_s]
    points = {one.vdi: _point(one.load) for one in busy[:MOST_DISKS]}
    return _Minute(points, is_complete=bool(rates.nodes) and len(busy) <= MOST_DISKS)


def _point(load: Load) -> CurvePoint:
    read, write = load.read, load.write
    latency_s = (read.per_s * read.mean_s + write.per_s * write.mean_s) / (read.per_s + write.per_s)
    return CurvePoint(0, read.per_s, write.per_s, read.bytes_per_s, write.bytes_per_s, latency_s)
