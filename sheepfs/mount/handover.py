"""Deciding when the process that serves a mount may leave it to the next one.

The next process needs etcd to attach the VDIs again, and the running one does not (I10).

Always holds:
- While programs have files open, the process leaves only if etcd has just taken a change, or if the
  next process has reached etcd and waits for the mount. That one may have other settings: a new
  address of etcd, or a new certificate.
- If the host's settings have changed, only that waiting process counts. The new settings may have a
  mistake that keeps it from starting.
- A postponed hand-over does not go ahead merely because etcd is back. By then there may be no next
  process.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from sheepfs.core.errors import SheepError
from sheepfs.monitoring.logs import fields

log = logging.getLogger(__name__)

POLL_S = 0.5

Probe = Callable[[], Awaitable[None]]
"""Raises SheepError if no VDI could be attached now."""


class Handover:
    """Requests to leave the mount (SIGUSR1), and whether they may go ahead."""

    def __init__(self, probe: Probe, has_new_settings: Callable[[], bool] = lambda: False) -> None:
        self.is_pending = False
        """A hand-over has been asked for."""
        self._has_new_settings = has_new_settings
        self._probe = probe
        self._asked = trio.Event()

    def ask(self) -> None:
        """Ask for a hand-over; if one is postponed, etcd is tried again."""
        self.is_pending = True
        self._asked.set()

    async def wait(self, journal: int, is_in_use: Callable[[], bool]) -> None:
        """Return when a hand-over is wanted, and the next process could serve the open files.

        Args:
            journal: the file on whose lock the next process waits (`keeper.become_server`).
        """
        await self._asked.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_when_awaited, journal, nursery.cancel_scope)
            while is_in_use() and not await self._could_successor_start():
                await self._asked.wait()
            nursery.cancel_scope.cancel()

    async def _could_successor_start(self) -> bool:
        self._asked = trio.Event()
        if self._has_new_settings():
            log.info(
                "the settings have changed, so this process goes on serving until the next one"
                " has started with them", extra=fields(event="handover-postponed"),
            )  # fmt: skip
            return False
        try:
            await self._probe()
        except SheepError as error:
            log.warning(
                "the hand-over is postponed until `sheepfs --replace` has reached etcd; "
                "this process goes on serving: %s", error, extra=fields(event="handover-postponed"),
            )  # fmt: skip
            return False
        return True


async def _cancel_when_awaited(journal: int, scope: trio.CancelScope) -> None:
    # In a thread: the kernel takes milliseconds to list the locks.
    while not await trio.to_thread.run_sync(is_awaited, journal):  # noqa: ASYNC110
        await trio.sleep(POLL_S)
    scope.cancel()


def is_awaited(journal: int) -> bool:
    """Return whether a process waits for the journal's lock. Those of all versions do so."""
    status = os.fstat(journal)
    file = f" {os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}:{status.st_ino} "
    return any(" -> " in line and file in line for line in _locks())


def _locks() -> list[str]:
    try:
        return Path("/proc/locks").read_text().splitlines()
    except OSError as error:
        log.debug("the next process cannot be seen: %s", error)
        return []
