"""Detecting an etcd restored from older data, by what a data directory has already seen.

Always holds:
- A daemon whose data directory has seen more than etcd knows does not start. If it already runs,
  mounts and tools that start find out from its greeting (`sheepfs.metadata.restored`).
- The recorded epoch never decreases, and is up to date after a second without a new map.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Protocol

import trio

from sheepfs.core.errors import SheepError, ShortageError
from sheepfs.core.keys import Keys
from sheepfs.core.seen import HighestSeen
from sheepfs.metadata import restored
from sheepfs.metadata.store import Store
from sheepfs.monitoring.logs import Complaint
from sheepfs.runtime.tasks import sleep_about

log = logging.getLogger(__name__)

WRITE_EVERY_S = 1.0
"""Epochs that come faster than this are written once."""
HURRY_S = 1.0
"""The longest that `hurry` waits, since the drive may be full or hang."""


class Directory(Protocol):
    """What a data directory knows of the past (storaged.store.directory.Directory)."""

    @property
    def epoch(self) -> int:
        """The highest recorded epoch in which it was served."""

    def highest_token(self) -> int:
        """Return the highest token of any VDI."""

    def set_epoch(self, epoch: int) -> None:
        """Record an epoch. Blocks. Raises ShortageError, DiskError."""


def seen_by(directory: Directory, epoch: int = 0, *, last_layer: int = 0) -> HighestSeen:
    """Return the highest numbers seen by a data directory, and by its daemon at `epoch`.

    `last_layer`: the highest serial of a layer that its store has an object of.
    """
    token = directory.highest_token()
    return HighestSeen(max(directory.epoch, epoch), token, last_layer)


async def refuse_restored(
    store: Store, keys: Keys, directory: Directory, epoch: int = 0, *, last_layer: int = 0
) -> None:
    """Compare what etcd knows with what a data directory has seen, and its daemon if it runs.

    Raises:
        UsageError: etcd knows less.
        UnreachableError: etcd does not answer.
        ProtocolError: what it holds cannot be read.
    """
    seen = seen_by(directory, epoch, last_layer=last_layer)
    await restored.refuse_restored(store, keys, [("this data directory", seen)])


class EpochMemory:
    """Records in the background the highest epoch in which a data directory was served."""

    def __init__(self, directory: Directory, on_disk_error: Callable[[SheepError], None]) -> None:
        self._directory = directory
        self._on_disk_error = on_disk_error
        self._epoch = directory.epoch
        self._save_map: Callable[[], None] = lambda: None
        self._news = trio.Event()
        self._written = trio.Event()
        self._pause = trio.CancelScope()

    async def hurry(self) -> None:
        """Have the current epoch recorded without the usual pause, and wait for that."""
        epoch = self._epoch
        if self._directory.epoch >= epoch:
            return
        with trio.move_on_after(HURRY_S):
            while self._directory.epoch < epoch:
                self._pause.cancel()
                await self._written.wait()

    def note(
        self, epoch: int, save_map: Callable[[], None] = lambda: None, *, is_urgent: bool = False
    ) -> None:
        """Note the epoch of the map that is in use from now on; `save_map` may block.

        Args:
            is_urgent: record it without the usual pause.
        """
        if epoch > self._epoch:
            self._epoch, self._save_map = epoch, save_map
            self._news.set()
            if is_urgent:
                self._pause.cancel()

    def _write(self, epoch: int, save_map: Callable[[], None]) -> None:
        save_map()
        self._directory.set_epoch(epoch)

    async def run(self) -> None:
        """Write until cancelled, or until the disk fails. Retries while the disk is full."""
        complaint = Complaint()
        while True:
            await self._news.wait()
            self._news, self._pause = trio.Event(), trio.CancelScope()
            try:
                await trio.to_thread.run_sync(self._write, self._epoch, self._save_map)
            except ShortageError as error:
                self._news.set()
                if complaint.due():
                    log.warning("cannot save the epoch, retrying: %s", error)
            except SheepError as error:
                self._on_disk_error(error)
                return
            else:
                self._written.set()
                self._written = trio.Event()
            with self._pause:
                await sleep_about(WRITE_EVERY_S)
