"""Comparing etcd with what the connected nodes have seen (sheepfs.metadata.restored)."""

from __future__ import annotations

import trio

from sheepfs.core.keys import Keys
from sheepfs.metadata.restored import nobody_vouches, refuse_lost_write, refuse_restored, vouchers
from sheepfs.metadata.store import Store
from sheepfs.net.router import Router

PATIENCE_S = 10.0
POLL_S = 0.1


class EtcdCheck:
    """One confirmation is enough: from then on, the program notices a rollback by itself."""

    def __init__(self, router: Router, store: Store, keys: Keys) -> None:
        self._router = router
        self._store = store
        self._keys = keys
        self._is_confirmed = False

    async def compare(self) -> None:
        """Needs at least one link. Raises SheepError; UsageError if etcd was rolled back."""
        links, has_voucher = self._router.links.values(), self._has_voucher()
        witnesses = [(f"node {link.node}", link.seen) for link in links]
        memory, node = max((link.etcd_memory, link.node) for link in links)
        await refuse_restored(self._store, self._keys, witnesses)
        await refuse_lost_write(self._store, self._keys, f"node {node}", memory)
        self._is_confirmed |= has_voucher

    async def confirm(self) -> None:
        """Like `compare`, but raise UnreachableError unless a node can vouch for etcd."""
        give_up = trio.current_time() + PATIENCE_S
        while not self._is_confirmed:
            if self._has_voucher():
                await self.compare()
            elif trio.current_time() > give_up:
                raise nobody_vouches()
            else:
                self._router.all_links()
                await trio.sleep(POLL_S)

    def _has_voucher(self) -> bool:
        return not vouchers(self._router.map).isdisjoint(self._router.links)
