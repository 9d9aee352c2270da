"""Rewriting a VDI: into layers of its own (flatten), or with another number of copies.

Always holds:
- An interrupted rewrite leaves a working VDI, possibly partly rewritten, and can be retried.
"""

from __future__ import annotations

import dataclasses

from sheepfs.callbacks import completion
from sheepfs.cluster.holder_requests import OnProgress
from sheepfs.cluster.layer_transactions import LayerTransactions
from sheepfs.core.geometry import copies_of
from sheepfs.core.names import check_copies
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
        await volume.borrow()

        async def publish(captured: Captured) -> None:
            await self._transactions.commit(
                volume,
                lambda r: dataclasses.replace(r, layer=captured.layer, next=0, copies=copies),
            )

        await self._transactions.capture(volume, publish, copy_map=False, copies=copies)
        await volume.as_holder(
            lambda held: rewrite(held, lambda layer: copies_of(layer) != copies, on_progress)
        )
        if copies_of(volume.record.map) != copies:
            await self._move_map(volume, copies)

    async def _move_map(self, volume: Volume, copies: int) -> None:
        """Write the map to map objects of another pool."""
        record = volume.record
        async with self._transactions.new_layers() as layers:
            (target,) = await layers.make(record.id, record.family, copies, size=None)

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
