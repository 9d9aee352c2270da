"""The event loop watchdog: logs when the loop is stuck in a call that does not return.

The loop writes to the page cache, and opens the data directory. If the disk hangs, such a call can
block the whole daemon: it answers nobody and is voted out, and only another thread can log why.
"""

from __future__ import annotations

import logging
import sys
import threading
from pathlib import Path

import trio

from sheepfs.monitoring.logs import fields
from sheepfs.runtime.tasks import sleep_about

log = logging.getLogger(__name__)

LOOK_EVERY_S = 1.0
LIMIT_LOOKS = 5


class Standstill:
    """Watches the thread that creates it, whose event loop must run `run`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._thread = threading.get_ident()
        self._status = Path(f"/proc/self/task/{threading.get_native_id()}/status")
        self._turns = 0
        self._over = threading.Event()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Start the watchdog thread and send it heartbeats until cancelled."""
        threading.Thread(target=self._watch, name="standstill", daemon=True).start()
        task_status.started()
        try:
            while True:
                self._turns += 1
                await sleep_about(LOOK_EVERY_S)
        finally:
            self._over.set()

    def _watch(self) -> None:
        """Count polls, not time, so that a suspended process does not look stuck."""
        looks = 0
        seen = (0, "")
        while not self._over.wait(LOOK_EVERY_S):
            turns = self._turns
            now = (turns, self._switches() if turns == seen[0] else "")
            if seen in (now, (turns, "")):
                looks += 1
                if looks == LIMIT_LOOKS:
                    self._complain()
            else:
                if looks >= LIMIT_LOOKS:
                    log.warning(
                        "this daemon resumed after %.0f s", looks * LOOK_EVERY_S,
                        extra=fields(event="goes-on", directory=self._directory),
                    )  # fmt: skip
                looks = 0
            seen = now

    def _switches(self) -> str:
        """Return the thread's context switch counters, which change while it is working.

        A startup with many objects keeps the loop busy for a long time without hanging.
        """
        lines = self._status.read_text().splitlines()
        return " ".join(line for line in lines if "ctxt_switches" in line)

    def _complain(self) -> None:
        frame = sys._current_frames()[self._thread]
        log.critical(
            "this daemon is blocked: a call has not returned for %.0f s. The drive may be hanging;"
            " the kernel's log may say why. The cluster goes on without this node, which comes"
            " back when the call returns; a broken drive must be replaced",
            LIMIT_LOOKS * LOOK_EVERY_S,
            extra=fields(
                event="stands-still",
                directory=self._directory,
                call=f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}",
            ),
        )
