"""Settings that operators change while daemons run: one record in etcd for each.

Always holds: a daemon uses the last value that it could read, or the default if there is none that
it understands.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import trio

from sheepfs.core.errors import ProtocolError, UnreachableError
from sheepfs.core.records import Record
from sheepfs.metadata.store import Store
from sheepfs.monitoring.logs import Complaint
from sheepfs.runtime.tasks import tick_after

log = logging.getLogger(__name__)

POLL_S = 30.0
"""Watches report changes at once. Polling covers a watch that died unnoticed."""
LONGEST_POLL_S = 3600.0
RETRY_S = 5.0

RecordType = TypeVar("RecordType", bound=Record)


class Setting(Generic[RecordType]):
    """One record of etcd, as last read; `default` holds while there is none."""

    def __init__(self, store: Store, key: str, default: RecordType) -> None:
        self.value = default
        self.changed = trio.Event()
        """Set, and replaced by another, when the value changes."""
        self._default = default
        self._store = store
        self._key = key

    async def run(self) -> None:
        """Follow the record until cancelled."""
        await follow(self._store, self._key, self.refresh)

    async def refresh(self) -> None:
        """Read the record now.

        Raises:
            UnreachableError: etcd does not answer.
            ProtocolError: the record is of a format that this version does not know.
        """
        found = await self._store.get(self._key)
        default = self._default
        value = default if found is None else type(default).decode(found.value)
        if value != self.value:
            self.value = value
            self.changed.set()
            self.changed = trio.Event()


async def follow(
    store: Store,
    key: str,
    read: Callable[[], Awaitable[None]],
    *more: str,
    poll_s: Callable[[], float] = lambda: POLL_S,
) -> None:
    """Call `read` now and whenever a key of etcd, or `more`, may have changed, until cancelled."""
    complaint = Complaint()
    async with store.watch(key, *more, poll_s=LONGEST_POLL_S) as hints:
        retry_s = POLL_S
        while True:
            with trio.move_on_at(tick_after(retry_s)):
                await hints.receive()
            try:
                await read()
                retry_s = poll_s()
            except (UnreachableError, ProtocolError) as error:
                retry_s = RETRY_S
                if complaint.due():
                    log.warning("cannot read %s, keeping the last value: %s", key, error)
