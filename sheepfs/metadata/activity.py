"""The time and the used space of held VDIs, which each mount reports in one key.

Always holds:
- A report counts only for a record that is not clean, and not after a later attach.
- A report outlives its mount. Whoever ends a dead holder's generation moves it into the record.
Source: docs/internals/stat.md.
"""

from __future__ import annotations

import base64
import dataclasses
import struct
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from sheepfs.core.errors import ProtocolError, UnreachableError
from sheepfs.core.file_times import next_time, shown_time
from sheepfs.core.records import HolderRecord, Record, VdiRecord
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.merged_calls import shared
from sheepfs.metadata.transactions import Draft, Records

PATIENCE_S = 5.0
_ROW = struct.Struct("<QIdQ")
"""The VDI's id, and its `Activity`."""
_MOST_BYTES = _ROW.size << 20


class Activity(NamedTuple):
    """What a holder knows better than the record.

    Attributes:
        generation: of its attach.
        stamp: the time of its last change, in seconds since 1970; 0 if it has made none.
        allocated: bytes of data.
    """

    generation: int
    stamp: float
    allocated: int


Reported = Mapping[int, Activity]
"""By the id of the VDI."""


@dataclass(frozen=True, slots=True)
class ActivityRecord(Record):
    """`reserved/activity/<lease>`, leased: one mount's report."""

    disks: str
    """Rows, compressed and in base64: etcd keeps every version until it is compacted."""

    @classmethod
    def of(cls, reported: Reported) -> ActivityRecord:
        """Pack a report."""
        rows = b"".join(_ROW.pack(vdi, *each) for vdi, each in sorted(reported.items()))
        return cls(base64.b64encode(zlib.compress(rows, 1)).decode())

    def reported(self) -> Reported:
        """Unpack the report. Raises ProtocolError."""
        try:
            rows = zlib.decompressobj().decompress(base64.b64decode(self.disks), _MOST_BYTES)
            return {vdi: Activity(*rest) for vdi, *rest in _ROW.iter_unpack(rows)}
        except (ValueError, zlib.error, struct.error) as error:
            raise ProtocolError(f"not an ActivityRecord: {error}") from error


def with_activity(record: VdiRecord, reported: Reported) -> VdiRecord:
    """Return a record with the time and the used space that its holder has reported."""
    found = reported.get(record.id)
    if record.clean or found is None or found.generation < record.generation:
        return record
    modified = shown_time(record, found.stamp)
    return dataclasses.replace(record, modified=modified, allocated=found.allocated)


class ActivityRecords:
    """Reads and writes the reports."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._followed = Followed(
            records, records.keys.activity, lambda kv: ActivityRecord.decode(kv.value).reported()
        )
        self._read_reports = shared(self._followed.all)
        self._reports: list[Reported] = []
        self._merged: Reported = {}

    async def all(self) -> Reported:
        """Return what the latest holder of each VDI has reported."""
        reports = await self._read_reports()
        if reports != self._reports:
            merged: dict[int, Activity] = {}
            for report in reports:
                merged |= {v: each for v, each in report.items() if each >= merged.get(v, each)}
            self._reports, self._merged = reports, merged
        return self._merged

    async def about(self, records: Iterable[VdiRecord]) -> Reported:
        """Like `all`, but read nothing if none of these VDIs is held."""
        return {} if all(record.clean for record in records) else await self.all()

    async def put(self, lease: int, reported: Reported) -> None:
        """Replace the report on a lease. Raises like `Store.commit`."""
        key = f"{self._records.keys.activity}{lease:x}"

        async def decide(draft: Draft) -> None:
            if await draft.read(self._records.keys.config) is None:
                # Any key would keep `metadata import` from filling an etcd that lost its data.
                raise UnreachableError("the cluster is not in etcd: was etcd's data lost?")
            # The read keeps a report that was delayed on its way from replacing a later one.
            await draft.read(key)
            if reported:
                draft.put(key, ActivityRecord.of(reported), lease)
            else:
                draft.delete(key)

        await self._records.commit(decide, PATIENCE_S)

    async def inherited(self, record: VdiRecord) -> VdiRecord:
        """Return the record for the next generation, with the last holder's figures.

        A holder that has not detached may have flushed after its last report, so the time advances.
        """
        if record.clean:
            return record
        record, records = with_activity(record, await self.all()), self._records
        last = await records.get(records.keys.holder(record.id), HolderRecord)
        modified = record.modified
        if last is None or last.client or last.generation != record.generation:
            modified = next_time(modified, records.clock())
        return dataclasses.replace(record, modified=modified)
