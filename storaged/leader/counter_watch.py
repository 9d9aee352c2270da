"""How far the cluster's counters are from their ends, for health and metrics."""

from __future__ import annotations

import logging

import trio

from sheepfs.core.counters import COUNTERS
from sheepfs.core.errors import SheepError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue
from sheepfs.core.records import FencingRecord, VdiRecord
from sheepfs.core.stripes import COLD_POOLS
from sheepfs.metadata.store import Store
from sheepfs.metadata.transactions import Records
from storaged.leader.observation import EtcdState

log = logging.getLogger(__name__)

SCAN_EVERY_S = 3600.0


class CounterWatch:
    """Most counters come with each look at etcd. Generations need a scan of the disks."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._records, self._keys = Records(store, keys), keys
        self._scanned: dict[str, int] = {}
        self._most_attached = ""

    async def run(self) -> None:
        """Scan now and then, until cancelled."""
        self._scanned = {}
        while True:
            await trio.sleep(SCAN_EVERY_S)
            try:
                await self._scan()
            except SheepError as error:
                log.info("cannot read the generations of disks: %s", error)

    async def _scan(self) -> None:
        keys = self._keys

        def parse(kv: KeyValue) -> tuple[int, str]:
            return VdiRecord.decode(kv.value).last_generation, kv.key.removeprefix(keys.vdis)

        fencing = await self._records.get(keys.fencing, FencingRecord) or FencingRecord()
        disks = await self._records.read_all(keys.vdis, parse)
        generation, self._most_attached = max(disks, default=(0, ""))
        self._scanned = {"generation": generation, "restore": fencing.generation}

    def _numbers(self, seen: EtcdState) -> dict[str, int]:
        none = COLD_POOLS[0] - 1
        pools = max([none, *seen.map.cold, *seen.map.deleted_cold]) - none
        return {**seen.counters, "epoch": seen.map.epoch, "cold_pool": pools, **self._scanned}

    def used(self, seen: EtcdState) -> dict[str, float]:
        """Return the used share of each counter, from 0 to 1."""
        return {name: number / COUNTERS[name].last for name, number in self._numbers(seen).items()}

    def warnings(self, seen: EtcdState) -> list[str]:
        """Name the counters that near their end."""
        return [
            f"{self._most_attached}: {text}" if name == "generation" else text
            for name, number in self._numbers(seen).items()
            if (text := COUNTERS[name].warning(number))
        ]
