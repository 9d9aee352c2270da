"""The losses that operators have accepted, until they dismiss them or the disks are gone.

Always holds: a record names groups and families, never objects or snapshots. So it stays small,
and also covers the snapshots and clones that are made later.
Source: docs/internals/recovery.md, "Accepted losses".
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.geometry import layer_of, pg_of, pool_of, serial_of
from sheepfs.core.kv import KeyValue, Put
from sheepfs.core.record_format import Record
from sheepfs.metadata.reclaim_requests import ReclaimRequests
from sheepfs.metadata.transactions import Draft, Records

_MAP, _DATA = "map", "data"
_AWAY, _BACK = "away", "back"


@dataclass(frozen=True, slots=True)
class LossRecord(Record):
    """`losses/<epoch>`: groups went on without flushed writes, on an operator's word."""

    epoch: int
    accepted: float
    last_serial: int
    """Of the newest layer at that time. Later layers have lost nothing."""
    groups: dict[str, str]
    """Pool -> `count:mask`: how many groups it had, and a hexadecimal bit for each that was hit."""
    families: dict[str, str]
    """Family -> `map` if its maps were hit, or else `data`. Empty once the loss is forgotten."""
    nodes: dict[str, str]
    """Node that was given up -> `away`, or `back` once it has put its copies in quarantine."""


class Loss:
    """A parsed `LossRecord`. Making one raises ValueError.

    Attributes:
        families: those that were hit.
        doubtful_maps: the families whose maps were hit.
        nodes: those that were given up.
        away: those of them whose objects are still as they were before the loss.
    """

    def __init__(self, record: LossRecord) -> None:
        self.epoch = record.epoch
        self.accepted = record.accepted
        self.families = frozenset(map(int, record.families))
        self.doubtful_maps = frozenset(int(f) for f, hit in record.families.items() if hit == _MAP)
        self.nodes = frozenset(map(int, record.nodes))
        self.away = frozenset(int(n) for n, state in record.nodes.items() if state == _AWAY)
        self._last_serial = record.last_serial
        self._groups: dict[int, tuple[int, int]] = {}
        for pool, text in record.groups.items():
            count, mask = text.split(":")
            if int(count) < 1:
                raise ValueError(f"a pool of {count} groups")
            self._groups[int(pool)] = int(count), int(mask, 16)

    def has_group_of(self, oid: int) -> bool:
        """Return whether an object lies in one of the groups, however they were split since."""
        count, mask = self._groups.get(pool_of(oid), (1, 0))
        return bool(mask >> pg_of(oid, count) & 1)

    def covers(self, oid: int) -> bool:
        """Return whether an object may have lost writes."""
        return serial_of(layer_of(oid)) <= self._last_serial and self.has_group_of(oid)

    def protects(self, family: int, layer: int, cluster_map: ClusterMap) -> bool:
        """Return whether a map that a lost node may bring back could name a layer's objects.

        Then they must stay, although no current map names them (I4).
        """
        is_old = serial_of(layer) <= self._last_serial
        return is_old and family in self.doubtful_maps and self.protects_any(cluster_map)

    def protects_any(self, cluster_map: ClusterMap) -> bool:
        """Return whether maps were hit, and a node that had them is not removed yet."""
        return bool(self.doubtful_maps) and not self.nodes.isdisjoint(cluster_map.nodes)


class LossRecords:
    """The keys below `losses/`."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._keys = records.keys

    async def all(self) -> list[Loss]:
        """Return the losses, the oldest first."""
        return [loss for loss in await self._read() if loss.families]

    async def forgotten(self) -> set[int]:
        """Return the epochs of the losses that were dismissed, or whose disks are gone.

        A missing record does not prove that: it may be damaged, or newer than restored metadata.
        """
        return {loss.epoch for loss in await self._read() if not loss.families}

    async def _read(self) -> list[Loss]:
        def parse(kv: KeyValue) -> Loss:
            return Loss(LossRecord.decode(kv.value))

        found = await self._records.read_all(self._keys.losses, parse)
        return sorted(found, key=lambda loss: loss.epoch)

    async def as_change(
        self,
        cluster_map: ClusterMap,
        groups: Iterable[tuple[int, int]],
        families: Mapping[int, bool],
        nodes: Collection[int],
    ) -> list[Put]:
        """Return what records a loss; nothing if it has hit no disk.

        Args:
            families: those that are hit -> whether their maps are.
        """
        masks: dict[int, int] = defaultdict(int)
        for pool, pg in groups:
            masks[pool] |= 1 << pg
        if not (masks and families):
            return []
        record = LossRecord(
            cluster_map.epoch,
            self._records.clock(),
            await Draft(self._records.store).last_number(self._keys.counter("layer")),
            {str(pool): f"{len(cluster_map.pools[pool])}:{mask:x}" for pool, mask in masks.items()},
            {str(family): _MAP if is_map else _DATA for family, is_map in families.items()},
            {str(node): _AWAY for node in sorted(nodes)},
        )
        return [Put(self._keys.loss(record.epoch), record.encode())]

    async def note_return(self, loss: Loss, node: int) -> None:
        """Record that a node has put in quarantine all that it had from before a loss."""

        async def decide(draft: Draft) -> None:
            record = await draft.get(key := self._keys.loss(loss.epoch), LossRecord)
            if record and record.families:
                draft.put(key, replace(record, nodes=record.nodes | {str(node): _BACK}))

        await self._records.commit(decide)

    async def forget(self, loss: Loss) -> None:
        """Empty a record, and ask for the reclaim of what it has protected."""

        async def remove(draft: Draft) -> None:
            empty = LossRecord(loss.epoch, loss.accepted, 0, groups={}, families={}, nodes={})
            draft.put(self._keys.loss(loss.epoch), empty)

        await self._records.commit(remove)
        # One at a time, since a transaction takes only 128 changes.
        for family in sorted(loss.doubtful_maps):
            await ReclaimRequests(self._records).add(family)
