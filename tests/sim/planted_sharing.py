"""Planted bugs that cost only space."""

from __future__ import annotations

from sheepfs.core.geometry import place_of
from storaged.store.rows import Block, Patch
from storaged.store.segments.sweeper import Sweeper
from storaged.store.store import Store


def copy_a_deleted_base_into_each_heir(put):
    delete = Store.delete

    def copy_and_delete(self, oid):
        state = self._segments._state
        family = [n for some in self.ids(oid) for n in some if place_of(n) == place_of(oid)]
        for heir in family if self.has(oid) else ():
            base, (stat, addresses, _, _) = self.table_now(oid), self.table_now(heir)
            blocks = {
                n: Block(state.cache.unwritten.get(address) or state.files.read(address, 1))
                for n, address in enumerate(addresses)
                if address and address == base.addresses[n]
            }
            self.change(Patch(*stat[:3], *stat[1:3], blocks))
        delete(self, oid)

    put(Store, "delete", copy_and_delete)


def never_sweep(put):
    """A deleted base keeps all its blocks."""
    put(Sweeper, "_settle", lambda *_: iter(()))
