"""What operators want packed: a daemon's view of the cold records in etcd.

Always holds: an object follows the policy of the VDI that wrote its layer. Until the records were
read, and where one is unreadable, data stays as it is.
"""

from __future__ import annotations

from collections.abc import Callable

from sheepfs.core.cold_records import ColdPolicy, ColdPoolRecord, PackingRecord
from sheepfs.core.kv import KeyValue
from sheepfs.core.records import LayerRecord
from sheepfs.metadata.transactions import Records
from storaged.settings import follow

REMEMBERED = 100_000
"""Layers whose VDI is remembered."""


class Policies:
    """`on_change` is called whenever the records turn out to be different."""

    def __init__(self, records: Records, on_change: Callable[[], None]) -> None:
        self.setting = PackingRecord(paused=True)
        self.pools: dict[int, ColdPoolRecord] = {}
        self._of_vdi: dict[int, ColdPolicy | None] = {}
        self._vdi_of: dict[int, int] = {}
        self._records = records
        self._on_change = on_change

    async def run(self) -> None:
        """Follow the records until cancelled."""
        keys = self._records.keys
        others = keys.cold_pools, keys.setting("packing")
        await follow(self._records.store, keys.cold_policies, self._read, *others)

    async def _read(self) -> None:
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
            self._on_change()

    @property
    def shortest_s(self) -> float:
        """The least age at which anything is packed."""
        policies = filter(None, (self.setting.default_policy, *self._of_vdi.values()))
        return min((each.after_s for each in policies if each.pool), default=float("inf"))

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
