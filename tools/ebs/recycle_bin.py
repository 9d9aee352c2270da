"""The recycle bin: sheepfs' trash, where what was deleted stays for an hour."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

from ebs import volume_actions
from ebs.api_errors import ApiError
from ebs.filters import page
from ebs.resources import Call, EbsVolume, Service, choose, description, no_snapshot, no_volume
from ebs.snapshot_actions import describe as describe_snapshot
from sheepfs.api.ebs_records import VolumeFacts, facts_of
from sheepfs.core.ebs_ids import SNAPSHOT, VOLUME
from sheepfs.core.errors import ProtocolError, VdiExistsError, VdiNotFoundError
from sheepfs.core.records import SnapshotRecord, TrashRecord, VdiRecord
from sheepfs.metadata.snapshot_records import Snapshot


class _Deleted(NamedTuple):
    item: TrashRecord
    record: VdiRecord | SnapshotRecord


async def _deleted(service: Service, kind: type[VdiRecord | SnapshotRecord]) -> list[_Deleted]:
    """Return the VDIs or the snapshots in the trash, skipping records of a newer version."""
    found = []
    for item, _ in await service.catalog.trash.all():
        if bool(item.tag) == (kind is SnapshotRecord):
            try:
                found.append(_Deleted(item, kind.decode(item.record.encode())))
            except ProtocolError:
                continue
    return found


def _times(item: TrashRecord) -> dict[str, float]:
    return {"RecycleBinEnterTime": item.deleted, "RecycleBinExitTime": item.until}


def _page(
    call: Call, key: str, found: list[dict[str, Any]], missing: Any
) -> tuple[list[Mapping[str, Any]], str | None]:
    chosen, lacking = choose(found, key, call.get(key + "s"))
    if lacking is not None:
        raise missing(lacking)
    return page(chosen, (key,), call.get("MaxResults"), call.get("NextToken"))


async def list_volumes(service: Service, call: Call) -> dict[str, Any]:
    """List volumes that can be restored."""
    fields = (
        *("VolumeId", "VolumeType", "Size", "Iops", "Throughput", "AvailabilityZone"),
        *("AvailabilityZoneId", "SourceVolumeId", "SnapshotId", "Operator", "CreateTime"),
    )
    found = []
    for item, record in await _deleted(service, VdiRecord):
        assert isinstance(record, VdiRecord)
        facts = facts_of(record.attributes, VolumeFacts) or VolumeFacts()
        shown = volume_actions.describe(service, EbsVolume(item.name, record, facts, ""))
        found.append({**{name: shown[name] for name in fields}, **_times(item)})
    shown_now, token = _page(call, "VolumeId", found, no_volume)
    return {"Volumes": shown_now, "NextToken": token}


async def list_snapshots(service: Service, call: Call) -> dict[str, Any]:
    """List snapshots that can be restored."""
    found = []
    for item, record in await _deleted(service, SnapshotRecord):
        assert isinstance(record, SnapshotRecord)
        found.append(
            {
                "SnapshotId": service.ids.snapshot(record.id),
                "VolumeId": service.ids.volume(record.vdi),
                "Description": description(Snapshot(item.name, item.tag, record, 0)),
                **_times(item),
            }
        )
    shown, token = _page(call, "SnapshotId", found, no_snapshot)
    return {"Snapshots": shown, "NextToken": token}


async def restore_volume(service: Service, call: Call) -> dict[str, Any]:
    """Restore a volume; if its file name is taken by now, name the file after its id."""
    ident = call.get("VolumeId")
    item = service.ids.parse(ident, VOLUME)
    trashed = await service.catalog.trash.find(item)
    if trashed is None or trashed[1]:
        raise no_volume(ident)
    call.checked()
    try:
        await service.catalog.entries.make_way(trashed[0], os.getuid(), os.getgid())
        name = await service.catalog.trash.restore(item)
    except VdiNotFoundError as error:
        raise no_volume(ident) from error
    except VdiExistsError:
        name = await service.catalog.trash.restore(item, f"{ident}.raw")
    await service.changed(name)
    return {"Return": True}


async def restore_snapshot(service: Service, call: Call) -> dict[str, Any]:
    """Bring a snapshot back, also if its volume is gone."""
    ident = call.get("SnapshotId")
    item = service.ids.parse(ident, SNAPSHOT)
    trashed = await service.catalog.trash.find(item)
    if trashed is None or not trashed[1]:
        raise no_snapshot(ident)
    call.checked()
    try:
        name = await service.catalog.trash.restore(item)
    except VdiNotFoundError as error:
        raise no_snapshot(ident) from error
    except VdiExistsError as error:
        raise ApiError("IncorrectState", f"The snapshot cannot come back: {error}") from error
    await service.changed(name)
    shown = describe_snapshot(service, await service.snapshot(ident))
    fields = (
        *("SnapshotId", "Description", "Encrypted", "OwnerId", "Progress", "StartTime"),
        *("State", "VolumeId", "VolumeSize"),
    )
    return {name: shown[name] for name in fields}
