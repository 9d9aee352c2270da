"""Cached views of cold pools, and of the cold data of the disks whose pages are open.

Always holds: without a cold pool nothing is asked, and no page waits long for figures.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import trio

from console.cached_views import WAIT_S, WANTED_S, CachedView
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import VdiCold
from sheepfs.admin.cold import policies, space
from sheepfs.admin.cold import pools as cold_pools
from sheepfs.admin.cold.pools import ColdPoolInfo
from sheepfs.core.errors import SheepError

EVERY_S = 30.0
"""Measuring asks every node, and reads the maps of a disk's whole family."""
MEASURE_S = 10.0
"""After this, a silent node costs only the figures, and the rest is shown."""
MOST_DISKS = 16


class ColdViews:
    """`is_used` returns whether the cluster map has a cold pool."""

    def __init__(self, client: Client, is_used: Callable[[], bool]) -> None:
        self.pools = CachedView(self._list_pools, EVERY_S)
        self.names = CachedView(self._list_names, EVERY_S)
        self.disks = CachedView(self._measure_disks, EVERY_S)
        self._client = client
        self._is_used = is_used
        self._wanted: dict[int, float] = {}
        """Disk -> when its page was last asked for; the oldest first."""

    def want(self, vdi: int) -> None:
        """Have a disk measured for a while."""
        if not self._is_used():
            return
        if self._wanted.pop(vdi, None) is None:
            self.disks.changed()
        self._wanted[vdi] = trio.current_time()
        if len(self._wanted) > MOST_DISKS:
            del self._wanted[next(iter(self._wanted))]

    async def of_disk(self, vdi: int) -> tuple[VdiCold | None, Sequence[str]]:
        """Return a disk's figures, if they are known yet, and the pools that it could use."""
        if not self._is_used():
            return None, ()
        self.want(vdi)
        with trio.move_on_after(WAIT_S):
            await self.names.get()
            await self.disks.get()
        return (self.disks.peek() or {}).get(vdi), self.names.peek() or ()

    async def all_pools(self) -> Sequence[ColdPoolInfo]:
        """Return the pools, if they are known yet."""
        if not self._is_used():
            return ()
        with trio.move_on_after(WAIT_S):
            await self.pools.get()
        return self.pools.peek() or ()

    async def _list_names(self) -> Sequence[str]:
        pools = await cold_pools.pool_records(self._client) if self._is_used() else {}
        return sorted(pool.name for pool in pools.values())

    async def _list_pools(self) -> Sequence[ColdPoolInfo]:
        if not self._is_used():
            return ()
        with trio.move_on_after(MEASURE_S):
            return (await cold_pools.get_status(self._client)).pools
        return (await cold_pools.get_status(self._client, with_sizes=False)).pools

    async def _measure_disks(self) -> Mapping[int, VdiCold]:
        oldest, client = trio.current_time() - WANTED_S, self._client
        self._wanted = {vdi: at for vdi, at in self._wanted.items() if at >= oldest}
        found = {
            vdi: VdiCold(await policies.get_policy(client, vdi), None)
            for vdi in reversed(list(self._wanted))
        }
        with trio.move_on_after(MEASURE_S):
            for vdi, cold in found.items():
                with suppress(SheepError):
                    _, record, _ = await client.catalog.vdis.find(vdi)
                    found[vdi] = VdiCold(cold.policy, (await space.measure(client, record))[0])
        return found
