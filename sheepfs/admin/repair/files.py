"""All that has a map, by name: disks, snapshots and the items in the trash."""

from __future__ import annotations

from typing import NamedTuple

from sheepfs.core.names import snapshot_file
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.metadata.catalog import Catalog


class _File(NamedTuple):
    name: str
    kind: str
    record: VdiRecord | SnapshotRecord


async def all_files(catalog: Catalog) -> list[_File]:
    """Return the disks and snapshots, those in the trash included."""
    files = [_File(name, "disk", record) for name, record, _ in await catalog.vdis.all_alive()]
    files += [_File(each.file, "snapshot", each.record) for each in await catalog.snapshots.all()]
    for item, _ in await catalog.trash.all():
        name = snapshot_file(item.name, item.tag) if item.tag else item.name
        record = (SnapshotRecord if item.tag else VdiRecord).decode(item.record.encode())
        files.append(_File(name, "trash", record))
    return sorted(files, key=lambda file: file[:2])
