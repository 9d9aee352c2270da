"""The stalled disks that mounts report in etcd, where a status finds them without any node."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from sheepfs.core.errors import UnreachableError
from sheepfs.core.records import Record
from sheepfs.metadata.transactions import Draft, Records

PATIENCE_S = 5.0
MOST_DISKS = 500
MOST_CHARACTERS = 200
"""Of a reason. These two limits keep a report within one request to etcd."""


@dataclass(frozen=True, slots=True)
class StallsRecord(Record):
    """`reserved/stalls/<lease>`, leased: one mount's stalled disks."""

    host: str
    disks: dict[str, str]
    """The name of a disk or snapshot -> what it waits for."""

    @classmethod
    def of(cls, host: str, stalls: Mapping[str, str]) -> StallsRecord:
        """Return a report of limited size."""
        names = sorted(stalls)[:MOST_DISKS]
        return cls(host, {name: stalls[name][:MOST_CHARACTERS] for name in names})


async def read_stalls(records: Records) -> list[StallsRecord]:
    """Return the reports of all mounts."""
    return await records.read_all(records.keys.stalls, lambda kv: StallsRecord.decode(kv.value))


async def put_stalls(records: Records, lease: int, report: StallsRecord) -> None:
    """Replace the report on a lease. Raises like `Store.commit`."""

    async def decide(draft: Draft) -> None:
        if await draft.read(records.keys.config) is None:
            # Any key would keep `metadata import` from filling an etcd that lost its data.
            raise UnreachableError("the cluster is not in etcd: was etcd's data lost?")
        draft.put(f"{records.keys.stalls}{lease:x}", report, lease)

    await records.commit(decide, PATIENCE_S)
