"""Checkpoints: sync the object files in the background, so that the intent log stays short.

Always holds:
- No client's flush waits for a checkpoint: if the log is full, it syncs its own files.
- An idle node ends with an empty log, and then does nothing (I16).
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

import trio

from sheepfs.core.errors import NoSpaceError, SheepError
from sheepfs.turns import Turn
from storaged.replica.local import Local

LONGEST_S = 5.0
"""An entry is in the log for about this long at most."""
FULL_DISK_RETRY_S = 1.0


class Checkpoints:
    """Keeps room in one node's log. `flush_all` makes everything durable in the object files."""

    def __init__(self, local: Local, flush_all: Callable[[], Awaitable[None]]) -> None:
        self._store = local.store
        self._log = local.store.log
        self._disk = local.disk
        self._flush_all = flush_all
        self._wanted = trio.Event()
        self._due = math.inf

    def consider(self) -> None:
        """Start what is needed after a client's flush."""
        if self._log.is_crowded or (self._due == math.inf and not self._log.is_empty):
            self._wanted.set()

    async def run(self) -> None:
        """Enlarge the log or empty it, as needed; runs as long as the daemon."""
        try:
            while True:
                with trio.move_on_at(self._due):
                    await self._wanted.wait()
                self._wanted = trio.Event()
                await self._step()
        except SheepError as error:
            self._disk.failed(error)

    async def _step(self) -> None:
        is_short = is_full = False
        try:
            while self._log.is_crowded and not is_short:
                is_short = not await self._disk.write(self._store.grow_log)
        except NoSpaceError:
            is_short = is_full = True
        if not self._log.is_empty and (is_short or trio.current_time() >= self._due):
            self._due = math.inf
            await self._checkpoint()
        elif is_full:
            await trio.sleep(FULL_DISK_RETRY_S)
        due = trio.current_time() + LONGEST_S
        self._due = math.inf if self._log.is_empty else min(self._due, due)

    async def _checkpoint(self) -> None:
        # The flush would write all these headers without a pause.
        turn = Turn()
        for entry in self._store.unclean_objects():
            self._store.write_header(entry)
            await turn.give_way()
        await self._flush_all()
