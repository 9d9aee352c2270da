"""Reporting a mount's stalled disks in etcd (I12, I20).

A mount tells the nodes first. But if the storage network is what has failed, the host that asks for
the status may reach none of the nodes that the mount reaches.

Always holds:
- Without a stall there is no task, lease or key.
- A stall that ends within `REPORT_EVERY_S` writes nothing.
- A report ends with the last stall, or `LEASE_TTL_S` after its mount has died or lost etcd.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

import trio

from sheepfs.core.errors import SheepError
from sheepfs.metadata.stall_records import StallsRecord, put_stalls
from sheepfs.metadata.store import LeaseKeeper
from sheepfs.metadata.transactions import Records

log = logging.getLogger(__name__)

REPORT_EVERY_S = 3.0
LEASE_TTL_S = 10


class StallReporter:
    """Keeps one mount's report current. `owner` is `host:pid:mountpoint`."""

    def __init__(self, records: Records, owner: str, nursery: trio.Nursery) -> None:
        self._records = records
        self._host = owner.partition(":")[0]
        self._nursery = nursery
        self._stalls: Mapping[str, str] = {}
        self._is_running = False
        self._resting = trio.CancelScope()

    def show(self, stalls: Mapping[str, str]) -> None:
        """Take the disks that are stalled now: name -> what it waits for."""
        self._stalls = stalls
        if stalls and not self._is_running:
            self._is_running = True
            self._nursery.start_soon(self._run)
        elif self._is_running and not stalls:
            self._resting.cancel()

    async def _run(self) -> None:
        while await self._stays_stalled():
            try:
                await self._report_on_new_lease()
            except SheepError as error:
                log.debug("etcd does not know which disks are stalled: %s", error)
        self._is_running = False

    async def _report_on_new_lease(self) -> None:
        """Report until the stalls or the lease have ended."""
        keeper, stored = LeaseKeeper(self._records.store, LEASE_TTL_S), None
        async with keeper.held() as lease:
            while not keeper.lost.is_set():
                if (report := StallsRecord.of(self._host, self._stalls)) != stored:
                    await put_stalls(self._records, lease, report)
                    stored = report
                if not await self._stays_stalled():
                    await keeper.revoke()

    async def _stays_stalled(self) -> bool:
        """Wait until the next report is due; return False as soon as nothing is stalled."""
        if self._stalls:
            with trio.CancelScope() as self._resting:
                await trio.sleep(REPORT_EVERY_S)
        return bool(self._stalls)
