"""Issuing the serials of layers.

Always holds: a wide serial, or one for a device class, is issued only once the cluster refuses
programs that would misread it.
"""

from __future__ import annotations

import trio

from sheepfs.core.counters import COUNTERS
from sheepfs.core.errors import UsageError
from sheepfs.core.features import DISK_CLASSES
from sheepfs.core.geometry import MAX_SERIAL, next_serial
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.names import check_size_in
from sheepfs.core.pools import class_of_pool
from sheepfs.metadata.stored_map import read_map
from sheepfs.metadata.transactions import Draft, Records

SWITCH_PATIENCE_S = 15.0
"""A leader of 64228979 raises the map's level only on demand, and waits for mounts to connect."""
SWITCH_POLL_S = 0.1


class Serials:
    """The counter `counters/layer`."""

    def __init__(self, records: Records) -> None:
        self._store, self._keys = records.store, records.keys
        self._may_be_wide = False
        self._may_have_class = False

    async def take(self, copies: int, size: int | None, count: int, draft: Draft) -> list[int]:
        """Allocate serials in a transaction (see `next_serial`).

        Raises:
            UsageError: all are used up, or all that this cluster's programs can read.
        """
        if class_of_pool(copies):
            await self._check_class(copies, size or 0)
        key = self._keys.counter("layer")
        last = await draft.last_number(key)
        serials = [last := next_serial(last, copies, size) for _ in range(count)]
        draft.put(key, b"%d" % COUNTERS["layer"].checked(last))
        if last > MAX_SERIAL and not await self._is_switched():
            await self._ask_leader(copies)
        return serials

    async def _check_class(self, pool: int, size: int) -> None:
        check_size_in(pool, size)
        if not self._may_have_class and (stored := await read_map(self._store, self._keys)):
            self._may_have_class = DISK_CLASSES in stored.map.requires
        if not self._may_have_class:
            raise UsageError("no disk can have a class before the leader has made a pool for one")

    async def _is_switched(self) -> bool:
        if not self._may_be_wide and (stored := await read_map(self._store, self._keys)):
            self._may_be_wide = stored.map.level > 0
        return self._may_be_wide

    async def _ask_leader(self, copies: int) -> None:
        # The leader only polls the counters, but a request for a pool wakes it.
        await self._store.commit(Transaction([], [Put(self._keys.pool(copies), b"")]))
        give_up = trio.current_time() + SWITCH_PATIENCE_S
        while not await self._is_switched():
            if trio.current_time() > give_up:
                raise UsageError(
                    "the layer ids that older versions can read are used up. New ids need a"
                    " running leader, and all daemons and mounts upgraded: sheepctl cluster status"
                    " names those that are too old"
                )
            await trio.sleep(SWITCH_POLL_S)
