"""A mark on the disks that a restore replaces one by one, which outlives a killed restore.

While it is set, the VM may have disks of different times. `vm list` and `vm define` say so, and
schedules skip the disks, which would otherwise become the newest complete backup.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import VdiInfo
from sheepfs.core.names import INTERNAL
from sheepfs.core.records import VdiRecord

_MARK = INTERNAL + "unfinished-vm-restore"
PROBLEM = "its restore has not finished, so its disks may be of different times (repeat it)"


def among(disks: Iterable[VdiInfo | None]) -> list[int]:
    """Return the ids of the disks that have the mark."""
    return [disk.id for disk in disks if disk and _MARK in disk.record.attributes]


async def mark(client: Client, ids: Iterable[int], *, is_set: bool) -> None:
    """Set or clear the mark."""

    def edit(record: VdiRecord) -> VdiRecord:
        others = {key: text for key, text in record.attributes.items() if key != _MARK}
        return replace(record, attributes=others | {_MARK: "1"} if is_set else others)

    for vdi in ids:
        await client.catalog.vdis.update(vdi, edit)
