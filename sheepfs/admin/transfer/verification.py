"""Checking data that a restore would keep: equal checksums do not show that it can be read."""

from __future__ import annotations

from dataclasses import dataclass, field

from sheepfs.admin.repair.damage_search import AT_ONCE, Suspects, find_suspects
from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import OBJECT_SIZE, data_object, index_of
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.core.stored_map import stored_entries
from sheepfs.net.router import Router
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.feedback import progress
from sheepfs.runtime.tasks import for_each


@dataclass(slots=True)
class Unreadable:
    """What an image has lost: objects by their indexes, or a part of its map."""

    indexes: set[int] = field(default_factory=set)
    is_map_hit: bool = False

    def __bool__(self) -> bool:
        return bool(self.indexes) or self.is_map_hit


class Verifier:
    """Reads images for one command, each object once.

    Args:
        deep: read all; else only the maps, and what nodes have on record as damaged.
    """

    def __init__(self, router: Router, deep: bool) -> None:
        self._router = router
        self._deep = deep
        self._suspects: Suspects | None = None
        self._is_good: dict[int, bool] = {}

    async def unreadable(self, name: str, record: VdiRecord | SnapshotRecord) -> Unreadable:
        """Return what cannot be read of a stored map. Raises SheepError."""
        reader = ObjectReader(self._router, 0)
        if self._suspects is None:
            self._suspects = await find_suspects(self._router)
            # A read would wait for the nodes that are down, or return any of the copies.
            for oid in self._suspects.unavailable | self._suspects.unequal:
                self._is_good[oid] = False
        try:
            entries = stored_entries(reader, record.map, record.maps)
            named = [data_object(layer, index) async for index, layer in entries]
        except (CorruptError, ObjectNotFoundError):
            return Unreadable(is_map_hit=True)
        due = set(named) if self._deep else self._suspects.objects.intersection(named)
        if due := due.difference(self._is_good):
            await self._read(reader, name, sorted(due))
        return Unreadable({index_of(oid) for oid in named if not self._is_good.get(oid, True)})

    async def _read(self, reader: ObjectReader, name: str, oids: list[int]) -> None:
        async def read(oid: int) -> None:
            try:
                await reader.fetch(oid, 0, OBJECT_SIZE)
                self._is_good[oid] = True
            except (CorruptError, ObjectNotFoundError):
                self._is_good[oid] = False
            moved(OBJECT_SIZE)

        with progress(f"checking {name}", len(oids) * OBJECT_SIZE) as moved:
            await for_each(read, oids, AT_ONCE)
