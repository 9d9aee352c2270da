"""What operators want packed: a daemon's view of the cold records in etcd.

Always holds: an object follows the policy of the VDI that wrote its layer. Until the records were
read, and where one is unreadable, data stays as it is.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from math import inf

import trio

from sheepfs.core.cold_records import ColdPolicy, ColdPoolRecord, PackingRecord
from sheepfs.core.kv import KeyValue
from sheepfs.core.records import LayerRecord
from sheepfs.metadata.catalog import Catalog
from storaged.membership.settings import POLL_S, follow

REMEMBERED = 100_000
"""Layers whose VDI is remembered."""
POLLED_PER_S = 2
READ_PER_S = 100
"""Policies, without and after a change. Every daemon reads them all, so they take turns."""


class Policies:
    """`on_change` is called whenever the records turn out to be different."""

    def __init__(self, catalog: Catalog, on_change: Callable[[], None]) -> None:
        self.setting = PackingRecord(paused=True)
        self.pools: dict[int, ColdPoolRecord] = {}
        self.shortest_s = inf
        """The least age at which anything is packed."""
        self._of_vdi: dict[int, ColdPolicy | None] = {}
        self._vdi_of: dict[int, int] = {}
        self._catalog = catalog
        self._records = catalog.records
        self._on_change = on_change

    async def run(self) -> None:
        """Follow the records until cancelled."""
        keys = self._records.keys
        others = keys.cold_pools, keys.setting("packing")
        await follow(
            self._records.store, keys.cold_policies, self._read, *others, poll_s=self._poll_s
        )

    def _poll_s(self) -> float:
        return max(POLL_S, len(self._of_vdi) / POLLED_PER_S)

    async def _read(self) -> None:
        if len(self._of_vdi) > READ_PER_S:
            await trio.sleep(random.uniform(0, len(self._of_vdi) / READ_PER_S))
        records, keys = self._records, self._records.keys
        setting = await records.get(keys.setting("packing"), PackingRecord) or PackingRecord()
        pools = await records.read_all(keys.cold_pools, lambda kv: ColdPoolRecord.decode(kv.value))

        def parse(kv: KeyValue) -> tuple[int, ColdPolicy | None]:
            vdi = int(kv.key.removeprefix(keys.cold_policies))
            return vdi, records.parsed(kv, lambda kv: ColdPolicy.decode(kv.value))

        policies = dict(await records.read_all(keys.cold_policies, parse))
        found = setting, {pool.id: pool for pool in pools}, policies
        if found != (self.setting, self.pools, self._of_vdi):
            self.setting, self.pools, self._of_vdi = found
            used = filter(None, (setting.default_policy, *policies.values()))
            self.shortest_s = min((each.after_s for each in used if each.pool), default=inf)
            self._on_change()

    async def frozen_in_family(self, layer: int) -> set[int]:
        """Return the layers of a layer's family that take no writes. Raises SheepError."""
        family = await self._catalog.layers.family_of(layer)
        return set() if family is None else (await self._catalog.roots.of(family)).frozen

    async def is_gone(self, layer: int) -> bool:
        """Return whether an old layer has no objects, and never will. Raises SheepError."""
        return await self._catalog.layers.family_of(layer) is None

    async def of_layer(self, layer: int) -> ColdPolicy | None:
        """Return the policy for a layer's objects, if there is one. Raises SheepError."""
        if not (self._of_vdi or self.setting.default_pool):
            return None
        if layer not in self._vdi_of:
            record = await self._records.get(self._records.keys.layer(layer), LayerRecord)
            if record is None:
                return None
            if len(self._vdi_of) >= REMEMBERED:
                self._vdi_of.clear()
            self._vdi_of[layer] = record.vdi
        return self._of_vdi.get(self._vdi_of[layer], self.setting.default_policy)
