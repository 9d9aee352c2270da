"""The VMs whose definitions a standby has received, and that no host has been given yet.

A promotion marks their state disks, and `vm define` clears the mark. Meanwhile a host may still
have the definition and TPM state from before the failover, which no run must save over the newer.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import VdiInfo
from sheepfs.core.names import INTERNAL
from sheepfs.core.records import VdiRecord

_MARK = INTERNAL + "undefined-vm"


def among(disks: Iterable[VdiInfo]) -> list[int]:
    """Return the ids of the state disks that have the mark."""
    return [disk.id for disk in disks if _MARK in disk.record.attributes]


async def mark(client: Client, ids: Iterable[int], *, is_set: bool) -> None:
    """Set or clear the mark."""

    def edit(record: VdiRecord) -> VdiRecord:
        others = {key: text for key, text in record.attributes.items() if key != _MARK}
        return replace(record, attributes=others | {_MARK: "1"} if is_set else others)

    for vdi in ids:
        await client.catalog.vdis.update(vdi, edit)
