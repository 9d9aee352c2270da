"""Rewriting a VDI: into layers of its own (flatten), or into another pool.

Always holds:
- An interrupted rewrite leaves a working VDI, possibly partly rewritten, and can be retried.
- A VDI changes its pool for one request at a time.
- `VdiRecord.is_moving` is set before the first write goes to another class, and cleared only when
  the stored map names nothing outside that class.
"""

from __future__ import annotations

import dataclasses
from weakref import WeakValueDictionary

import trio

from sheepfs.callbacks import completion
from sheepfs.cluster.holder_requests import OnProgress
from sheepfs.cluster.layer_transactions import LayerTransactions
from sheepfs.core.errors import TerminalError
from sheepfs.core.geometry import pool_of_layer
from sheepfs.core.names import check_copies, check_size_in
from sheepfs.core.pools import copies_in, make_pool
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft
from sheepfs.volume.capture import Captured
from sheepfs.volume.mapping import move_map, rewrite
from sheepfs.volume.volume import Volume


class Rewriting:
    """Operations whose duration is proportional to a VDI's data."""

    def __init__(self, catalog: Catalog, transactions: LayerTransactions) -> None:
        self._catalog = catalog
        self._transactions = transactions
        self._pool_locks: WeakValueDictionary[int, trio.Lock] = WeakValueDictionary()

    async def flatten(self, volume: Volume, on_progress: OnProgress) -> None:
        """Copy everything that a clone shares with its origin into its own layers.

        Raises: HeldElsewhereError, SheepError.
        """
        await volume.borrow()
        own = await self._catalog.layers.of_vdi(volume.record.id)
        await volume.as_holder(lambda held: rewrite(held, lambda x: x not in own, on_progress))
        await completion(volume.flush)
        await self._transactions.commit(volume, lambda r: dataclasses.replace(r, parent=0))

    async def change_copies(self, volume: Volume, copies: int, on_progress: OnProgress) -> None:
        """Change a VDI's number of replicas by rewriting all its data.

        Snapshots stay as they are. If interrupted, the VDI works but may be only partly converted;
        call this again.

        Raises: HeldElsewhereError, SheepError.
        """
        check_copies(copies)
        async with self._pool_lock(volume):
            await volume.borrow()
            await self._move(volume, make_pool(copies, volume.record.device_class), on_progress)

    async def change_class(
        self, volume: Volume, device_class: str, on_progress: OnProgress
    ) -> None:
        """Move a VDI's data to the drives of a class; otherwise like `change_copies`."""
        async with self._pool_lock(volume):
            await volume.borrow()
            pool = make_pool(volume.record.copies, device_class)
            check_size_in(pool, volume.size)
            await self._transactions.commit(
                volume, lambda r: dataclasses.replace(r, is_moving=True)
            )
            await self._move(volume, pool, on_progress)

    def _pool_lock(self, volume: Volume) -> trio.Lock:
        return self._pool_locks.setdefault(volume.record.id, trio.Lock())

    async def _move(self, volume: Volume, pool: int, on_progress: OnProgress) -> None:
        """Send new writes to a pool, and then copy there what the VDI has in other pools."""
        copies = copies_in(pool)

        async def publish(captured: Captured) -> None:
            await self._transactions.commit(
                volume,
                lambda r: dataclasses.replace(r, layer=captured.layer, next=0, copies=copies),
            )

        def finished(record: VdiRecord) -> VdiRecord:
            if record.pool != pool:
                raise TerminalError(f"{volume.name} was rolled back or moved elsewhere meanwhile")
            return dataclasses.replace(record, is_moving=False)

        async def reclaim(draft: Draft) -> None:
            draft.put(self._catalog.keys.reclaim_family(volume.record.family))

        await self._transactions.capture(volume, publish, copy_map=False, copies=pool)
        await volume.as_holder(
            lambda held: rewrite(held, lambda layer: pool_of_layer(layer) != pool, on_progress)
        )
        # Flushing first keeps the pause short in which the map moves.
        await volume.as_holder(lambda held: completion(held.flush))
        if pool_of_layer(volume.record.map) != pool:
            await self._move_map(volume, pool)
        if volume.record.is_moving or volume.record.pool != pool:
            await self._transactions.commit(volume, finished, reclaim)

    async def _move_map(self, volume: Volume, pool: int) -> None:
        """Write the map to map objects of another pool."""
        record = volume.record
        async with self._transactions.new_layers() as layers:
            (target,) = await layers.make(record.id, record.family, pool, size=None)

            async def more(draft: Draft) -> None:
                await self._catalog.layers.finish(target, draft)
                draft.put(self._catalog.keys.reclaim_family(record.family))

            async def commit(maps: int) -> VdiRecord:
                # With the size: a next process drops what the journal has of the former map.
                return await self._transactions.commit_map(
                    volume,
                    lambda r: dataclasses.replace(r, map=target, maps=maps, size=volume.size),
                    more,
                )

            await volume.as_holder(lambda held: move_map(held, target, commit))
