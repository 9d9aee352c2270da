"""The disk watchdog: a failed disk ends the daemon, a hung one takes it out of the cluster.

A disk with unreadable blocks stays in use: they are logged, and count as ordinary damage.

Always holds:
- A hung disk has not failed any write (I5), so the daemon stays alive, and is the same run when the
  disk resumes. Disks that all hang at once, as on one storage network, thus lose nothing: the last
  complete copies stay members, and waiting requests continue afterwards.
- Only completed work proves that a hung disk has resumed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from sheepfs.monitoring.logs import fields
from sheepfs.runtime.tasks import sleep_about
from storaged.membership.membership import Announcer
from storaged.replica.diskwork import DiskWork
from storaged.store.directory import Directory

log = logging.getLogger(__name__)

LOOK_EVERY_S = 0.5
UNSEEN = 6
"""Factor on the limit if the system has no I/O counters for the disk: one long sync then looks like
a hang."""


class DiskWatch:
    """Watches one disk. `limit_s`: how long it may make no progress while work is pending."""

    def __init__(
        self,
        directory: Directory,
        work: DiskWork,
        announcer: Announcer,
        limit_s: Callable[[], float],
    ) -> None:
        self.hangs_s = 0.0
        """For how long the disk has hung; 0 while it does not."""
        self._unreadable_told = 0
        self._directory = directory
        self._work = work
        self._announcer = announcer
        self._limit_s = limit_s

    async def run(self) -> None:
        """Poll until cancelled, or until the disk has failed."""
        while True:
            await sleep_about(LOOK_EVERY_S)
            if self._directory.health.failed is not None:
                # No client request may have hit the failure, and recovery retries every error.
                self._work.failed(self._directory.health.failed)
                return
            self._tell_unreadable()
            await self._look()

    def _tell_unreadable(self) -> None:
        """Log the first read error, and again whenever their number has doubled."""
        count = self._directory.health.unreadable
        if count and count >= 2 * self._unreadable_told:
            self._unreadable_told = count
            log.error(
                "the drive could not read blocks %d times since the start: they count as damaged,"
                " and are rewritten if another node has them. If this goes on, replace the drive",
                count, extra=fields(event="disk-read-errors", count=count),
            )  # fmt: skip

    async def _look(self) -> None:
        if self.hangs_s:
            still_s = self._work.look(None) * LOOK_EVERY_S
            if not still_s:
                self._come_back()
                return
        else:
            activity = self._directory.disk.activity() if self._work.is_busy else None
            still_s = self._work.look(activity) * LOOK_EVERY_S
            if still_s < self._limit_s() * (UNSEEN if activity is None else 1):
                return
            log.critical(
                "the drive hangs: pending I/O has made no progress for %.0f s. The cluster goes on"
                " without this node, which comes back when the drive responds. The kernel's log"
                " may say why; a broken drive must be replaced", still_s,
                extra=fields(event="disk-hangs", directory=self._directory.path),
            )  # fmt: skip
        self.hangs_s = still_s
        if self._announcer.lease:
            await self._announcer.step_aside()

    def _come_back(self) -> None:
        log.warning(
            "the drive responds again after %.0f s: rejoining", self.hangs_s,
            extra=fields(event="disk-gets-on", directory=self._directory.path),
        )  # fmt: skip
        self.hangs_s = 0.0
        self._announcer.come_back()
