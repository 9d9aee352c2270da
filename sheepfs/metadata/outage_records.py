"""What has been done since groups last lost all their members: the keys below `outages/`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from sheepfs.core.errors import ProtocolError
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.record_format import Record
from sheepfs.metadata.transactions import Records

COMPARED, KEPT, SEARCHED, SWEPT = "compared/", "kept/", "searched/", "swept"
"""The first three are followed by a node's id (docs/internals/etcd.md)."""


@dataclass(frozen=True, slots=True)
class OutageRecord(Record):
    """`outages/…`: an absent key reads as the defaults."""

    epoch: int = 0
    """Of the outage."""
    layers: str = ""
    """Ids, separated by spaces."""

    def layer_ids(self) -> set[int]:
        """Return `layers`. Raises ProtocolError."""
        try:
            return set(map(int, self.layers.split()))
        except ValueError as error:
            raise ProtocolError(f"a record below outages/ cannot be read: {error}") from error


class OutageRecords:
    """Each key has one writer: its node, or the leader."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._prefix = records.keys.outages

    async def get(self, name: str) -> OutageRecord:
        """Read a record. Raises ProtocolError."""
        return await self._records.get(self._prefix + name, OutageRecord) or OutageRecord()

    async def put(self, name: str, epoch: int = 0, layers: Iterable[int] = ()) -> None:
        """Replace a record, if it differs."""
        key, record = self._prefix + name, OutageRecord(epoch, " ".join(map(str, sorted(layers))))
        value = record.encode() if epoch or record.layers else b""
        found = await self._records.store.get(key)
        if value != (found.value if found else b""):
            change = Put(key, value) if value else Delete(key)
            await self._records.store.commit(Transaction([], [change]))

    async def kept_maps(self, nodes: Iterable[int]) -> set[int]:
        """Return the maps of which one of these nodes has a diverged or overruled copy."""
        found, _ = await self._records.store.list(self._prefix + KEPT)
        keys = {f"{self._prefix}{KEPT}{node}" for node in nodes} if found else set()
        records = (OutageRecord.decode(kv.value) for kv in found if kv.key in keys)
        return {layer for record in records for layer in record.layer_ids()}
