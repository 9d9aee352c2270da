"""Marks on disks. A mark is an internal attribute of which only the presence counts."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import VdiInfo
from sheepfs.core.records import VdiRecord


def among(attribute: str, disks: Iterable[VdiInfo | None]) -> list[int]:
    """Return the ids of the disks that have the mark."""
    return [disk.id for disk in disks if disk and attribute in disk.record.attributes]


async def mark(attribute: str, client: Client, ids: Iterable[int], *, is_set: bool) -> None:
    """Set or clear the mark."""

    def edit(record: VdiRecord) -> VdiRecord:
        others = {key: text for key, text in record.attributes.items() if key != attribute}
        return replace(record, attributes=others | {attribute: "1"} if is_set else others)

    for vdi in ids:
        await client.catalog.vdis.update(vdi, edit)
