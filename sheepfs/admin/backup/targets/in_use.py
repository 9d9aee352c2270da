"""Marks on the snapshots that backups are reading, so that retention on any host spares them.

Always holds:
- A mark is leased: it ends with its process, and is put again after an outage of etcd.
- It only saves work. A backup still checks for itself that its snapshots have stayed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Container
from contextlib import asynccontextmanager, suppress

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.kv import Put, Transaction
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime.tasks import plain_errors

LEASE_S = 60
RENEW_S = 10.0
RELEASE_S = 2.0


@asynccontextmanager
async def marked(
    catalog: Catalog, snapshots: Collection[int], spared: Container[int] = ()
) -> AsyncIterator[None]:
    """Mark snapshots, by id, for the block, as far as etcd allows.

    Args:
        spared: the snapshots that retention keeps for now anyway. If all are among these, the
            marks are put only after `RENEW_S`, which saves a short backup three writes to etcd.
    """
    store, lease = catalog.store, 0

    async def renew() -> None:
        nonlocal lease
        with suppress(SheepError):
            if not (lease and await store.keep_alive(lease)):
                new = await store.grant(LEASE_S)
                puts = [Put(f"{_prefix(catalog, each)}{new}", b"", new) for each in snapshots]
                await store.commit(Transaction([], puts))
                lease = new

    async def keep() -> None:
        while True:
            await trio.sleep(RENEW_S)
            await renew()

    if not all(each in spared for each in snapshots):
        await renew()
    try:
        with plain_errors():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep)
                yield
                nursery.cancel_scope.cancel()
    finally:
        if lease:
            with trio.move_on_after(RELEASE_S, shield=True), suppress(SheepError):
                await store.revoke(lease)


async def is_marked(catalog: Catalog, snapshot: int) -> bool:
    """Return whether a backup is reading a snapshot, or building on it."""
    marks, _ = await catalog.store.list(_prefix(catalog, snapshot))
    return bool(marks)


def _prefix(catalog: Catalog, snapshot: int) -> str:
    return f"{catalog.keys.schedule_runs}reading/{snapshot}/"
