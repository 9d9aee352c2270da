"""Saying that the daemon itself stands still: its event loop is in a call that does not return.

The loop writes to the page cache, and opens the data directory. Where a disk hangs, such a call may
wait for it, and with it all of the daemon: it answers nobody, is voted out for that, and only
another thread can say why.
"""

from __future__ import annotations

import logging
import sys
import threading
from pathlib import Path

import trio

from sheepfs.monitoring.logs import fields
from sheepfs.tasks import sleep_about

log = logging.getLogger(__name__)

LOOK_EVERY_S = 1.0
LIMIT_LOOKS = 5


class Standstill:
    """Watches the thread that makes it, whose event loop is to run `run`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._thread = threading.get_ident()
        self._status = Path(f"/proc/self/task/{threading.get_native_id()}/status")
        self._turns = 0
        self._over = threading.Event()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Be watched, until cancelled."""
        threading.Thread(target=self._watch, name="standstill", daemon=True).start()
        task_status.started()
        try:
            while True:
                self._turns += 1
                await sleep_about(LOOK_EVERY_S)
        finally:
            self._over.set()

    def _watch(self) -> None:
        """Count looks, not time: while the whole process is stopped nobody looks."""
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
                        "this daemon goes on after %.0f s", looks * LOOK_EVERY_S,
                        extra=fields(event="goes-on", directory=self._directory),
                    )  # fmt: skip
                looks = 0
            seen = now

    def _switches(self) -> str:
        """Return how often the thread was put to sleep and woken: if it is at work, that changes.

        When it starts with many objects its loop makes no turn for long, and nothing hangs.
        """
        lines = self._status.read_text().splitlines()
        return " ".join(line for line in lines if "ctxt_switches" in line)

    def _complain(self) -> None:
        frame = sys._current_frames()[self._thread]
        log.critical(
            "this daemon stands still: a call has not returned for %.0f s. If it waits for the"
            " disk, that hangs, and the kernel's log may say why. The cluster goes on without this"
            " node, which comes back when the call returns; a broken disk must be replaced",
            LIMIT_LOOKS * LOOK_EVERY_S,
            extra=fields(
                event="stands-still",
                directory=self._directory,
                call=f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}",
            ),
        )
