"""The time and the used space of VDIs that other hosts hold, read from etcd when `stat` asks.

Always holds:
- A holder without a lock is dead or cannot report. Its VDIs count as changed, and go on changing
  for as long as storage nodes hear that holder.
- Nothing is read for a VDI that was detached cleanly, and nothing is watched.
Source: docs/internals/stat.md.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import trio

from sheepfs.core.errors import ProtocolError, SheepError
from sheepfs.core.file_times import later_time
from sheepfs.core.records import HolderRecord, VdiRecord
from sheepfs.metadata.activity import Reported, with_activity
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.claims import Ask
from sheepfs.runtime.turns import Turn

FRESH_S = 1.0
OPEN_PATIENCE_S = 2.0
ASK_PATIENCE_S = 0.5
"""For the nodes. A VM that starts after its host has died waits this long at most."""
PING_MARGIN_S = 2.0
"""A holder may have written for this long after its last ping."""
VDIS_PER_READ = 50
"""Each takes two keys, and etcd allows 128."""


class _Contact(NamedTuple):
    """With a holder that has no lock: when nodes were last asked, and when it last was alive."""

    asked_at: float
    alive_at: float


class _Assumed(NamedTuple):
    """The time that a VDI shows for the changes that its holder may have made until `alive_at`."""

    generation: int
    alive_at: float
    modified: float


class RemoteActivity:
    """One mount's cache of the other mounts' reports. `ask` queries storage nodes."""

    def __init__(self, catalog: Catalog, ask: Ask, nursery: trio.Nursery) -> None:
        self._catalog = catalog
        self._ask = ask
        self._nursery = nursery
        self._reported: Reported = {}
        self._read_at = -math.inf
        self._checked: set[int] = set()
        """The VDIs whose locks were read since `_read_at`."""
        self._contacts: dict[str, _Contact] = {}
        self._assumed: dict[int, _Assumed] = {}
        self._reading = trio.Lock()
        self._overdue = 0
        """Refreshes that nobody waits for any more, since etcd has not answered in time."""

    def current(self, record: VdiRecord) -> VdiRecord:
        """Return a record with its time and used space as of the last `refresh`."""
        record, assumed = with_activity(record, self._reported), self._assumed.get(record.id)
        if record.clean or assumed is None or assumed.generation != record.generation:
            return record
        return dataclasses.replace(record, modified=max(record.modified, assumed.modified))

    async def refresh(self, records: Sequence[VdiRecord]) -> None:
        """Read what is older than `FRESH_S` about these VDIs. Raises UnreachableError."""
        if not (held := [record for record in records if not record.clean]):
            return
        async with self._reading:
            if (now := trio.current_time()) - self._read_at > FRESH_S:
                self._reported = await self._catalog.activity.all()
                self._read_at, self._checked = now, set()
            due = [record for record in held if record.id not in self._checked]
            for first in range(0, len(due), VDIS_PER_READ):
                await self._check_locks(due[first : first + VDIS_PER_READ])

    async def refresh_briefly(self, record: VdiRecord) -> None:
        """Like `refresh`, for an open file, which must work without etcd too (I10)."""
        if record.clean or self._overdue:
            return
        done, is_overdue = trio.Event(), False

        async def refresh() -> None:
            with suppress(SheepError):
                await self.refresh([record])
            self._overdue -= is_overdue
            done.set()

        self._nursery.start_soon(refresh)
        with trio.move_on_after(OPEN_PATIENCE_S):
            await done.wait()
        is_overdue = not done.is_set()
        self._overdue += is_overdue

    async def _check_locks(self, records: Sequence[VdiRecord]) -> None:
        keys, turn = self._catalog.keys, Turn()
        wanted = [key(record.id) for record in records for key in (keys.lock, keys.holder)]
        found = {kv.key: kv.value for kv in (await self._catalog.store.read(wanted, (), 0)).found}
        for record in records:
            last = None if keys.lock(record.id) in found else found.get(keys.holder(record.id))
            if client := _client_of(record, last):
                self._assume_change(record, await self._alive_at(client))
            elif keys.lock(record.id) in found:
                self._assumed.pop(record.id, None)
            self._checked.add(record.id)
            await turn.give_way()

    def _assume_change(self, record: VdiRecord, alive_at: float) -> None:
        known = self._assumed.get(record.id)
        if known is None or (known.generation, known.alive_at) != (record.generation, alive_at):
            modified = later_time(self.current(record).modified, time.time())
            self._assumed[record.id] = _Assumed(record.generation, alive_at, modified)

    async def _alive_at(self, client: str) -> float:
        """Return a moment by which a holder had made all its changes so far."""
        now, known = trio.current_time(), self._contacts.get(client)
        if known is not None and now - known.asked_at <= FRESH_S:
            return known.alive_at
        alive_at = now
        with trio.move_on_after(ASK_PATIENCE_S):
            if known is not None:
                answers = await self._ask({"client": client})
                silent_s = min((answer.get("silent_s", 0.0) for answer in answers), default=0.0)
                if silent_s > now - known.asked_at + PING_MARGIN_S:
                    alive_at = known.alive_at
        self._contacts[client] = _Contact(now, alive_at)
        return alive_at


def _client_of(record: VdiRecord, holder: bytes | None) -> str:
    """Return the name by which nodes know a VDI's holder; empty if that has detached."""
    with suppress(ProtocolError):
        if holder and (last := HolderRecord.decode(holder)).generation == record.generation:
            return last.client
    return ""
