"""Reclaim requests: a deletion queues its family, and the leader frees what is unused.

A transaction asks with `draft.put(keys.reclaim_family(family))`.
Source: docs/internals/snapshots.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager

from sheepfs.core.kv import Delete, KeyValue, Transaction, Unchanged
from sheepfs.metadata.store import Hints
from sheepfs.metadata.transactions import Draft, Records


class ReclaimRequests:
    """The queue of families to scan for unused objects."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._keys = records.keys

    async def add(self, family: int, vdi: int | None = None) -> None:
        """Request a reclaim of all of a family, or of what one VDI and its snapshots used."""

        async def decide(draft: Draft) -> None:
            draft.put(self._keys.reclaim_family(family), b"" if vdi is None else b"%d" % vdi)

        await self._records.commit(decide)

    def watch(self, poll_s: float) -> AbstractAsyncContextManager[Hints]:
        """Return hints that there may be something to reclaim."""
        return self._records.store.watch(self._keys.reclaim, poll_s=poll_s)

    async def all(self) -> list[tuple[int, int]]:
        """Return the pending requests, as (family, mod_revision)."""

        def parse(kv: KeyValue) -> tuple[int, int]:
            return int(kv.key.removeprefix(self._keys.reclaim)), kv.mod_revision

        return sorted(await self._records.read_all(self._keys.reclaim, parse))

    async def forget(self, layers: Sequence[int], vdis: Sequence[int]) -> bool:
        """Delete the records of empty layers, and the cold policies of VDIs that have no others.

        Returns:
            False, with nothing changed, if one of the layers is being built.
        """
        keys = self._keys
        txn = Transaction(
            [Unchanged(keys.building_layer(layer), 0) for layer in layers],
            [Delete(key) for key in (*map(keys.layer, layers), *map(keys.cold_policy, vdis))],
        )
        return await self._records.store.commit(txn) is not None

    async def done(self, family: int, mod_revision: int) -> bool:
        """Remove a request that every node has handled. False: it was renewed meanwhile."""
        key = self._keys.reclaim_family(family)
        txn = Transaction([Unchanged(key, mod_revision)], [Delete(key)])
        return await self._records.store.commit(txn) is not None
