"""The recycle bin: sheepfs' trash, where what was deleted stays for an hour."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from ebs import volume_actions
from ebs.api_errors import ApiError
from ebs.filters import page
from ebs.resources import Call, EbsVolume, Service, choose, description_or, no_snapshot, no_volume
from ebs.snapshot_actions import describe as describe_snapshot
from sheepfs.admin.disks import steps, trash
from sheepfs.admin.platforms.ebs.records import VolumeFacts, facts_of
from sheepfs.core.ebs_ids import SNAPSHOT, VOLUME
from sheepfs.core.errors import ProtocolError, VdiExistsError, VdiNotFoundError
from sheepfs.core.names import snapshot_file
from sheepfs.core.records import SnapshotRecord, TrashRecord, VdiRecord


class _Deleted(NamedTuple):
    item: TrashRecord
    record: VdiRecord | SnapshotRecord


async def _deleted(service: Service, kind: type[VdiRecord | SnapshotRecord]) -> list[_Deleted]:
    """Return the VDIs or the snapshots in the trash, skipping records of a newer version."""
    found = []
    for each in await trash.list_all(service.client):
        item = each.record
        if each.rollback_of:
            continue  # Restoring it would change a volume, which no EBS client expects.
        if not steps.lives_on(item) and bool(item.tag) == (kind is SnapshotRecord):
            try:
                found.append(_Deleted(item, kind.decode(item.record.encode())))
            except ProtocolError:
                continue
    return found


async def _is_deleted(service: Service, kind: type[VdiRecord | SnapshotRecord], item: int) -> bool:
    return any(each.item.id == item for each in await _deleted(service, kind))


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
                "Description": description_or(record, snapshot_file(item.name, item.tag)),
                **_times(item),
            }
        )
    shown, token = _page(call, "SnapshotId", found, no_snapshot)
    return {"Snapshots": shown, "NextToken": token}


async def restore_volume(service: Service, call: Call) -> dict[str, Any]:
    """Restore a volume; if its file name is taken by now, name the file after its id."""
    ident = call.get("VolumeId")
    item = service.ids.parse(ident, VOLUME)
    if not await _is_deleted(service, VdiRecord, item):
        raise no_volume(ident)
    call.checked()
    try:
        name = await trash.restore(service.client, item)
    except VdiNotFoundError as error:
        raise no_volume(ident) from error
    except VdiExistsError:
        name = await trash.restore(service.client, item, f"{ident}.raw")
    await service.changed(name)
    return {"Return": True}


async def restore_snapshot(service: Service, call: Call) -> dict[str, Any]:
    """Bring a snapshot back, also if its volume is gone."""
    ident = call.get("SnapshotId")
    item = service.ids.parse(ident, SNAPSHOT)
    if not await _is_deleted(service, SnapshotRecord, item):
        raise no_snapshot(ident)
    call.checked()
    try:
        name = await trash.restore(service.client, item)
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
