"""Noticing a drive that stands still for moments, as an SSD may while it collects garbage.

Always holds:
- A busy drive does not pause, however long its queue: its counters show that it gets on.
- Time is counted in polls, so a daemon that was suspended does not blame its drive.
- No request is timed, and a node that writes nothing wakes up no more often than without this.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import trio

from sheepfs.core.pauses import WINDOW_S, PauseLog
from sheepfs.runtime import poller
from sheepfs.runtime.tasks import sleep_about
from storaged.monitoring.diskwatch import LOOK_EVERY_S
from storaged.replica.diskwork import DiskWork
from storaged.store.disk import Disk

POLL_S = 0.21
"""No divisor of a second, so that regular pauses cannot always fall between two polls."""
LEAST_REQUESTS = 2
"""In one poll. A hard disk that seeks for every request completes seven times as many."""
LONG_SYNC_S = 1.0
"""What a sync may take without visible progress: on a hard disk, which empties its cache in one
request, or on a file system without counters."""
LOAD_EVERY_S = 10.0


class DrivePauses:
    """Polls one drive while it is written.

    Args:
        matters: returns whether a standstill at this moment would count against the drive.
        load: returns how much the node has done for others; it only grows.
    """

    def __init__(
        self,
        disk: Disk,
        work: DiskWork,
        matters: Callable[[], bool],
        load: Callable[[], int],
        *,
        is_hard_disk: bool,
    ) -> None:
        self._log = PauseLog()
        self._disk = disk
        self._work = work
        self._matters = matters
        self._load = load
        self._loads = deque([(trio.current_time(), 0)], maxlen=int(WINDOW_S / LOAD_EVERY_S))
        self._has_counters = True
        self._is_hard_disk = is_hard_disk

    def status(self) -> dict[str, Any]:
        """Return fields of `NodeReport`. The leader asks every few seconds."""
        now, load = trio.current_time(), self._load()
        if now - self._loads[-1][0] >= LOAD_EVERY_S:
            self._loads.append((now, load))
        then, load_then = self._loads[0]
        pauses = self._log.summary(now)
        if not self._has_counters:
            # These may have been long syncs. With no next pause expected, the node stays in.
            pauses = pauses._replace(next_within_s=0.0)
        return {
            "drive_pauses": pauses,
            "work_per_s": round((load - load_then) / max(now - then, 1)),
        }

    async def run(self) -> None:
        """Poll until cancelled."""
        ended = self._work.writes_ended
        while True:
            if self._work.is_writing and self._matters():
                await self._time_standstill()
            elif self._work.is_writing or self._work.writes_ended != ended:
                ended = self._work.writes_ended
                await _next_poll()
            else:
                await sleep_about(LOOK_EVERY_S)

    async def _time_standstill(self) -> None:
        """Wait until the pending writes get on, and note the wait if it was a pause."""
        ended, before = self._work.writes_ended, self._disk.activity()
        self._has_counters = before is not None
        polls = 0
        while True:
            await _next_poll()
            polls += 1
            if self._work.writes_ended != ended:
                break
            after = self._disk.activity()
            if before and after and after.completed - before.completed >= LEAST_REQUESTS:
                break
            if not self._matters():
                return
            before = after
        allowed_s = LONG_SYNC_S if self._is_hard_disk or before is None else POLL_S
        if polls * POLL_S > allowed_s:
            self._log.add(polls * POLL_S, trio.current_time())


async def _next_poll() -> None:
    await poller.sleep_until(trio.current_time() + POLL_S)
