"""Appending to the intent log for clients: from the event loop if it can, or else in a thread.

Always holds:
- The disk watchdog sees every append that waits.
- The loop starts no write beside a flush or checkpoint, which may have filled the device's queue.
"""

from __future__ import annotations

import logging
from functools import partial

from sheepfs import poller
from sheepfs.core.errors import SheepError
from storaged.replica.diskwork import DiskWork, Done
from storaged.store.direct_writer import DirectWriter
from storaged.store.intent_log import IntentLog

log = logging.getLogger(__name__)


class LogAppender:
    """Commits one node's log, one append at a time."""

    def __init__(self, intents: IntentLog, work: DiskWork) -> None:
        self._log = intents
        self._work = work
        self._poller: poller.Poller | None = None
        """Set while the ends of direct writes are heard."""
        self._done: Done | None = None

    async def run(self) -> None:
        """Hear the ends of direct writes, until cancelled; return if there can be none."""
        if poller.current() is None:
            return
        try:
            writer = self._log.enable_direct()
        except OSError as error:
            log.info("commits use a thread instead of direct I/O: %s", error.strerror)
            return
        self._poller = poller.current()
        try:
            await poller.while_readable(writer.fileno(), partial(self._hear, writer))
        finally:
            self._poller = None

    def start(self, done: Done) -> None:
        """Make all durable that is queued, and call `done` later, unless the daemon stops."""
        if self._poller is None:
            self._work.start_write(self._log.commit, done)
        else:
            # Flushes that arrive in this round share the append.
            self._poller.call_soon(partial(self._start, done))

    def _start(self, done: Done) -> None:
        if self._poller is None:
            return
        if not self._work.is_writing and self._log.start_commit():
            self._work.begin_write()
            self._done = done
        else:
            self._work.start_write(self._log.commit, done)

    def _hear(self, writer: DirectWriter) -> bool:
        if writer.has_ended() and (done := self._done):
            self._done = None
            self._work.end_write()
            try:
                is_durable = self._log.end_commit()
            except SheepError as error:
                done(error)
                return True
            if is_durable:
                done(None)
            else:
                self._work.start_write(self._log.commit, done)
        return True
