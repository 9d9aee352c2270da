"""Checkpoints: sync the object files in the background, so that the intent log stays short.

They also let files be closed: some must stay open until they are synced (store/held_files.py).

Always holds:
- No client's flush waits for a checkpoint: if the log is full, it syncs its own files.
- An idle node ends with an empty log, and then does nothing (I16).
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

import trio

from sheepfs.core.errors import SheepError, ShortageError
from storaged.replica.local import Local

LONGEST_S = 5.0
"""An entry is in the log for about this long at most."""
FULL_DISK_RETRY_S = 1.0
BEGIN_SHARE = 0.5
"""A checkpoint begins when this share of the open files needs a sync."""
THROTTLE_S = 0.05
"""Once all of them do, each batch of changes to further objects waits this long for its end."""


class Checkpoints:
    """Keeps room in one node's log. `flush_all` makes everything durable in the object files."""

    def __init__(self, local: Local, flush_all: Callable[[], Awaitable[None]]) -> None:
        self._store = local.files
        self._log = local.files.log
        self._disk = local.disk
        self._flush_all = flush_all
        self._wanted = trio.Event()
        self._ended = trio.Event()
        self._is_used = False
        self._full_until = -math.inf
        self._due = math.inf

    async def make_room(self) -> None:
        """Start what is needed before more objects change, and wait if the disk is behind."""
        share = self._store.stuck_share
        if share > BEGIN_SHARE:
            self._wanted.set()
        if share > 1:
            with trio.move_on_after(THROTTLE_S):
                await self._ended.wait()

    def consider(self) -> None:
        """Start what is needed after a client's flush."""
        self._is_used = True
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
        has_room = await self._grow()
        is_due = not self._log.is_empty and (not has_room or trio.current_time() >= self._due)
        if is_due or self._store.stuck_share > BEGIN_SHARE:
            self._due = math.inf
            await self._checkpoint()
        due = trio.current_time() + LONGEST_S
        self._due = math.inf if self._log.is_empty else min(self._due, due)

    async def _grow(self) -> bool:
        """Enlarge a log that clients have crowded; return False if it stays so."""
        while self._is_used and self._log.is_crowded:
            if trio.current_time() < self._full_until:
                return False
            try:
                if not await self._disk.write(self._store.grow_log):
                    return False
            except ShortageError:
                self._full_until = trio.current_time() + FULL_DISK_RETRY_S
        return True

    async def _checkpoint(self) -> None:
        await self._flush_all()
        self._ended.set()
        self._ended = trio.Event()
