"""Replacing the fencing tokens of deleted VDIs by ranges of ids.

Always holds:
- A range refuses every token that the entries which it replaces refused (I6).
- A range refuses no rightful writer: it covers only ids that etcd did not list, and its token was
  issued before that listing and before each map that was being built.
- No range is made while the map has a daemon that would ignore it.
Source: docs/internals/fencing.md.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from itertools import pairwise

from sheepfs.core.errors import SheepError
from sheepfs.core.features import FENCE_RANGES
from sheepfs.core.fence_table import ID_END
from sheepfs.core.records import FencingRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime.tasks import sleep_about
from sheepfs.runtime.turns import Turn
from storaged.replica.replica import Replica

log = logging.getLogger(__name__)

LOOK_EVERY_S = 60.0
SLACK = 256
"""etcd is asked only when the table has doubled and has this many entries more, so that an attach
costs the same on average however many VDIs there are."""


class FenceCompaction:
    """Keeps one node's table of tokens in proportion to the VDIs that exist.

    Args:
        check_etcd: raises SheepError if etcd was restored from older data, and may lack VDIs.
    """

    def __init__(
        self, replica: Replica, catalog: Catalog, check_etcd: Callable[[], Awaitable[None]]
    ) -> None:
        self._fences, self._gate = replica.fences, replica.gate
        self._catalog = catalog
        self._check_etcd = check_etcd
        self._entries_left = 0

    async def run(self) -> None:
        """Compact the table whenever it has grown enough, until cancelled."""
        while True:
            await sleep_about(LOOK_EVERY_S)
            if len(self._fences.tokens) >= 2 * self._entries_left + SLACK and self._is_allowed():
                try:
                    await self._compact()
                except SheepError as error:
                    log.info("the fencing tokens of deleted disks stay for now: %s", error)

    def _is_allowed(self) -> bool:
        cluster_map = self._gate.map
        is_upgraded = all(node.supports(FENCE_RANGES) for node in cluster_map.nodes.values())
        return self._gate.is_known and is_upgraded and cluster_map.restore is None

    async def _compact(self) -> None:
        catalog, keys, fences = self._catalog, self._catalog.keys, self._fences
        # Before etcd is read: a VDI that appears later is attached with a later token.
        ceiling = fences.table.highest
        await self._check_etcd()
        fencing = await catalog.records.get(keys.fencing, FencingRecord) or FencingRecord()
        # A clone's map is written before its id is listed, with the token of its `building` key.
        building, _ = await catalog.store.list(keys.building)
        ceiling = min([ceiling, *(fencing.token(kv.create_revision) for kv in building)])
        # Only the keys are used, so that a VDI whose record cannot be read counts too.
        named, _ = await catalog.store.list(keys.vdi_names)
        texts = (kv.key.removeprefix(keys.vdi_names) for kv in named)
        existing, turn = sorted(map(int, filter(str.isdecimal, texts))), Turn()
        for below, above in pairwise((0, *existing, ID_END)):
            fences.learn(fences.table.range_for(below + 1, above - 1, ceiling))
            await turn.give_way()
        fences.holders = {vdi: name for vdi, name in fences.holders.items() if vdi in fences.tokens}
        await fences.save()
        self._entries_left = len(fences.tokens)
