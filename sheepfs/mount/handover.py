"""Deciding when the process that serves a mount may leave it to the next one.

The next process needs etcd to attach the VDIs again, and the running one does not (I10).

Always holds:
- Under its unit, the process leaves only when the next one has reached the cluster and waits for
  the mount (I21). An update or a mistake in the settings may keep that one from starting.
- A process that was started by hand also leaves if no file is open, or if etcd has just taken a
  change. Scripts send SIGUSR1, and start the next process only after this one has ended.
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
    """Requests to leave the mount (SIGUSR1), and whether they may go ahead.

    Args:
        is_unit: systemd has started this process, and starts the next one by itself.
    """

    def __init__(self, probe: Probe, *, is_unit: bool = False) -> None:
        self.is_pending = False
        """A hand-over has been asked for."""
        self._is_unit = is_unit
        self._expects_sigterm = False
        self._probe = probe
        self._asked = trio.Event()

    def ask(self) -> None:
        """Ask for a hand-over; if one is postponed, etcd is tried again."""
        self.is_pending = True
        self._expects_sigterm = self._is_unit
        self._asked.set()

    def absorb_sigterm(self) -> bool:
        """Return whether a SIGTERM is only a step of the restart, and so must not end the mount.

        systemd sends one when its stop timeout is over, and then starts the next process.
        """
        is_expected, self._expects_sigterm = self._expects_sigterm, False
        return is_expected

    async def wait(self, journal: int, is_in_use: Callable[[], bool]) -> None:
        """Return when a hand-over is wanted, and the next process could serve the open files.

        Args:
            journal: the file on whose lock the next process waits (`keeper.become_server`).
        """
        await self._asked.wait()
        if self._is_unit:
            log.info(
                "this process goes on serving until the next one has started",
                extra=fields(event="handover-postponed"),
            )
            await _until_awaited(journal)
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_when_awaited, journal, nursery.cancel_scope)
            while is_in_use() and not await self._could_successor_start():
                await self._asked.wait()
            nursery.cancel_scope.cancel()

    async def _could_successor_start(self) -> bool:
        self._asked = trio.Event()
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
    await _until_awaited(journal)
    scope.cancel()


async def _until_awaited(journal: int) -> None:
    # In a thread: the kernel takes milliseconds to list the locks.
    while not await trio.to_thread.run_sync(is_awaited, journal):  # noqa: ASYNC110
        await trio.sleep(POLL_S)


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
