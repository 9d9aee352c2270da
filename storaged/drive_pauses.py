"""Noticing a drive that stands still for moments, as an SSD may while it collects garbage.

Always holds:
- A busy drive does not pause, however long its queue: its counters show that it gets on.
- Time is counted in polls, so a daemon that was suspended does not blame its drive.
- No request is timed, and a node that writes nothing wakes up no more often than without this.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from sheepfs import poller
from sheepfs.core.pauses import PauseLog
from sheepfs.tasks import sleep_about
from storaged.diskwatch import LOOK_EVERY_S
from storaged.replica.diskwork import DiskWork
from storaged.store.disk import Disk

POLL_S = 0.21
"""No divisor of a second, so that regular pauses cannot always fall between two polls."""
LEAST_REQUESTS = 3
"""In one poll. A hard disk that seeks for every request completes five times as many."""
LONG_SYNC_S = 1.0
"""What a sync may take without visible progress: on a hard disk, which empties its cache in one
request, or on a file system without counters."""


class DrivePauses:
    """Polls one drive while it is written. `is_hanging`: whether the watchdog has taken it out."""

    def __init__(
        self, disk: Disk, work: DiskWork, is_hanging: Callable[[], bool], *, is_hard_disk: bool
    ) -> None:
        self.log = PauseLog()
        self._disk = disk
        self._work = work
        self._is_hanging = is_hanging
        self._is_hard_disk = is_hard_disk

    async def run(self) -> None:
        """Poll until cancelled."""
        ended = self._work.writes_ended
        while True:
            if self._work.is_writing:
                await self._time_standstill()
            elif self._work.writes_ended != ended:
                ended = self._work.writes_ended
                await _next_poll()
            else:
                await sleep_about(LOOK_EVERY_S)

    async def _time_standstill(self) -> None:
        """Wait until the pending writes get on, and note the wait if it was a pause."""
        ended, before = self._work.writes_ended, self._disk.activity()
        polls, has_hung = 0, False
        while True:
            await _next_poll()
            polls += 1
            if self._work.writes_ended != ended:
                break
            after = self._disk.activity()
            if before and after and sum(after) - sum(before) >= LEAST_REQUESTS:
                break
            before = after
            has_hung |= self._is_hanging()
        allowed_s = LONG_SYNC_S if self._is_hard_disk or before is None else POLL_S
        if polls * POLL_S > allowed_s and not has_hung:
            self.log.add(polls * POLL_S, trio.current_time())


async def _next_poll() -> None:
    await poller.sleep_until(trio.current_time() + POLL_S)
