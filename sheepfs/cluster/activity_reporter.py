"""Telling other hosts the time and the used space of the VDIs that this mount holds.

Always holds:
- No write and no flush waits for a report.
- A mount makes at most one transaction every `REPORT_EVERY_S`, and none while its VDIs are idle.
Source: docs/internals/stat.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from sheepfs.core.errors import SheepError
from sheepfs.metadata.activity import Activity, Reported
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.store import LeaseGoneError, LeaseKeeper
from sheepfs.runtime.tasks import sleep_about
from sheepfs.runtime.turns import in_turns
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

REPORT_EVERY_S = 4.0
LOOK_EVERY_S = 1.0
LINGER_S = 10.0
"""A VDI stays in the report this long after its detach, which others may not have seen yet."""
LEASE_TTL_S = 7200
"""A dead mount's report has to last until other mounts take its VDIs (`claims.GIVEN_UP_S`)."""
RENEW_EVERY_S = 10.0
END_PATIENCE_S = 1.0


class ActivityReporter:
    """Keeps one mount's report current. `held` returns the VDIs that the mount holds."""

    def __init__(self, catalog: Catalog, held: Callable[[], Sequence[Volume]]) -> None:
        self._catalog = catalog
        self._held = held
        self._keeper: LeaseKeeper | None = None
        self._wanted: dict[int, Activity] = {}
        self._held_at: dict[int, float] = {}
        """When each VDI of the report was last seen held."""
        self._stored: Reported | None = {}
        """What etcd has; None if that is unknown."""

    async def run(self) -> None:
        """Report until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._gather()
                if self._keeper is not None and self._keeper.lost.is_set():
                    self._keeper, self._stored = None, {}
                if self._wanted == self._stored:
                    await sleep_about(LOOK_EVERY_S)
                else:
                    await self._send(nursery)
                    await trio.sleep(REPORT_EVERY_S)

    async def _gather(self) -> None:
        await in_turns(self._look_at, self._held())
        oldest = trio.current_time() - LINGER_S
        for vdi in [vdi for vdi, held_at in self._held_at.items() if held_at < oldest]:
            del self._wanted[vdi], self._held_at[vdi]

    def _look_at(self, volume: Volume) -> None:
        if (held := volume.attached) is None:
            return

        def is_complete() -> bool:
            return not (held.map.is_dirty or held.flusher.is_asked or held.gate.is_busy)

        record, stamp = volume.record, held.live.publish(is_complete)
        if stamp or held.live.allocated != record.allocated or record.id in self._wanted:
            self._wanted[record.id] = Activity(record.generation, stamp, held.live.allocated)
            self._held_at[record.id] = trio.current_time()

    async def _send(self, nursery: trio.Nursery) -> None:
        self._stored = None
        try:
            if self._keeper is None:
                store = self._catalog.store
                lease = await store.grant(LEASE_TTL_S)
                self._keeper = LeaseKeeper(store, LEASE_TTL_S, lease, RENEW_EVERY_S)
                nursery.start_soon(self._keeper.run)
            await self._catalog.activity.put(self._keeper.lease, self._wanted)
        except SheepError as error:
            log.debug("other hosts do not know yet which disks have changed: %s", error)
            if isinstance(error, LeaseGoneError) and self._keeper is not None:
                self._keeper.lost.set()
        else:
            self._stored = dict(self._wanted)

    async def end(self) -> None:
        """Remove the report, unless a VDI is still held; best effort."""
        if self._keeper is not None and not self._held():
            with trio.move_on_after(END_PATIENCE_S), suppress(SheepError):
                await self._keeper.revoke()
