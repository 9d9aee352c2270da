"""The actions on snapshots."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from ebs.api_errors import ApiError, invalid, missing, unsupported
from ebs.filters import Resource
from ebs.local_machines import no_instance
from ebs.once import make_once
from ebs.resources import Call, Service, choose, description, gib, no_snapshot, tags_of
from ebs.tags import limited, specified
from sheepfs.admin.base.records import SnapshotInfo
from sheepfs.admin.disks import snapshots
from sheepfs.admin.disks.attributes import edit_attributes
from sheepfs.admin.platforms.ebs import provisioning
from sheepfs.admin.platforms.ebs.pending_snapshots import BLOCK, Pending
from sheepfs.admin.platforms.ebs.records import SnapshotFacts, facts_of, tags_among, with_facts
from sheepfs.core.ebs_ids import SNAPSHOT
from sheepfs.core.errors import SnapshotNotFoundError, SnapshotProtectedError

if TYPE_CHECKING:
    from sheepfs.metadata.snapshot_records import Snapshot

FILTERS = {
    "description": "Description",
    "encrypted": "Encrypted",
    "owner-alias": "OwnerAlias",
    "owner-id": "OwnerId",
    "progress": "Progress",
    "snapshot-id": "SnapshotId",
    "start-time": "StartTime",
    "status": "State",
    "storage-tier": "StorageTier",
    "tag:": "Tags",
    "tag-key": "Tags.Key",
    "transfer-type": "TransferType",
    "volume-id": "VolumeId",
    "volume-size": "VolumeSize",
}
FAST_FILTERS = {
    "availability-zone": "AvailabilityZone",
    "availability-zone-id": "AvailabilityZoneId",
    "owner-id": "OwnerId",
    "snapshot-id": "SnapshotId",
    "state": "State",
}


_OF_SEVERAL = (
    *("Description", "Encrypted", "OwnerId", "Progress", "SnapshotId", "StartTime"),
    *("State", "Tags", "VolumeId", "VolumeSize"),
)
"""The fields that CreateSnapshots returns for each snapshot."""


def describe(service: Service, snapshot: Snapshot | SnapshotInfo) -> dict[str, Any]:
    """Return a snapshot in response form; it is complete from the beginning."""
    record = snapshot.record
    return {
        "SnapshotId": service.ids.snapshot(record.id),
        "VolumeId": service.ids.volume(record.vdi),
        "VolumeSize": gib(record.size),
        "State": "completed",
        "Progress": "100%",
        "StartTime": record.created,
        "CompletionTime": record.created,
        "OwnerId": service.ids.account,
        "Description": description(snapshot),
        "Encrypted": service.settings.encrypted_disks,
        "StorageTier": "standard",
        "FullSnapshotSizeInBytes": record.allocated,
        "Tags": tags_of(record.attributes),
    }


def describe_pending(service: Service, pending: Pending) -> dict[str, Any]:
    """Return a snapshot whose blocks are still to come, or never will."""
    record, facts = pending.record, facts_of(pending.record.attributes, SnapshotFacts)
    return {
        "SnapshotId": service.ids.snapshot(pending.facts.snapshot),
        "VolumeId": service.ids.volume(record.id),
        "VolumeSize": gib(pending.facts.size),
        "State": "error" if pending.facts.state == "failed" else "pending",
        "StateMessage": pending.facts.message or None,
        "Progress": f"{pending.facts.copied * BLOCK * 100 // pending.facts.size}%",
        "StartTime": record.created,
        "OwnerId": service.ids.account,
        "Description": facts.description if facts else "",
        "Encrypted": service.settings.encrypted_disks,
        "StorageTier": "standard",
        "Tags": tags_of(record.attributes),
    }


async def create_snapshot(service: Service, call: Call) -> dict[str, Any]:
    """Snapshot a volume, even while it is being written to."""
    volume = await service.volume(call.get("VolumeId"))
    attributes = with_facts(specified(call, "snapshot"), SnapshotFacts(call.get("Description", "")))
    call.checked()
    made = await provisioning.create_snapshot(service.client, volume.record.id, attributes)
    await service.changed(made.name)
    return describe(service, made)


async def create_snapshots(service: Service, call: Call) -> dict[str, Any]:
    """Snapshot all volumes of an instance at the same moment."""
    which: dict[str, Any] = call.get("InstanceSpecification")
    instance = (await service.hosts.instances()).get(which["InstanceId"])
    if instance is None:
        raise no_instance(which["InstanceId"])
    if which.get("ExcludeBootVolume"):
        raise unsupported("ExcludeBootVolume (name the volume in ExcludeDataVolumeIds)")
    left_out = set(which.get("ExcludeDataVolumeIds") or ())
    volumes = [
        volume
        for volume in await service.volumes()
        if str(volume.record.id) in instance.disks
        and service.ids.volume(volume.record.id) not in left_out
    ]
    if not volumes:
        raise invalid(f"{which['InstanceId']} has no volume to take a snapshot of")
    specified_tags, facts = specified(call, "snapshot"), SnapshotFacts(call.get("Description", ""))
    call.checked()
    group = {}
    for volume in volumes:
        copied = tags_among(volume.record.attributes) if call.get("CopyTagsFromSource") else {}
        group[volume.record.id] = with_facts(limited({**copied, **specified_tags}), facts)
    made = await provisioning.create_snapshot_group(service.client, group)
    for each in made:
        await service.changed(each.name)
    shown = [describe(service, each) for each in made]
    return {"Snapshots": [{name: each[name] for name in _OF_SEVERAL} for each in shown]}


async def begin_once(
    service: Service, call: Call, make: Callable[[int], Awaitable[None]]
) -> Mapping[str, Any]:
    """Start a pending snapshot, or find it on a retry; return it in response form.

    Args:
        make: begins it under a reserved id.

    Raises: as `make_once`.
    """

    async def find(item: int) -> Mapping[str, Any] | None:
        pending = await service.pending.find(item)
        if pending is not None:
            await service.pending.keep(pending)
            return describe_pending(service, pending)
        made = await service.find_snapshot(item)
        return None if made is None else describe(service, made)

    return await make_once(service, call, find, make)


async def describe_snapshots(service: Service, call: Call) -> dict[str, Any]:
    """List snapshots. All have the same owner."""
    us = {"self", service.ids.account}
    others_only = any(
        wanted and not us & set(wanted)
        for wanted in (call.get("OwnerIds"), call.get("RestorableByUserIds"))
    )
    # List pending ones first: one that completes meanwhile is then seen twice rather than missed.
    found_now = [describe_pending(service, each) for each in await service.pending.all()]
    found_now += [describe(service, snapshot) for snapshot in await service.snapshots()]
    resources = list({each["SnapshotId"]: each for each in found_now}.values())
    found, lacking = choose(resources, "SnapshotId", call.get("SnapshotIds"))
    if lacking is not None:
        raise no_snapshot(lacking)
    shown, token = call.filtered_page([] if others_only else found, FILTERS, "SnapshotId")
    return {"Snapshots": shown, "NextToken": token}


async def delete_snapshot(service: Service, call: Call) -> dict[str, Any]:
    """Move a snapshot to the trash; a pending one is deleted for good."""
    pending = await service.pending.find(service.ids.parse(call.get("SnapshotId"), SNAPSHOT))
    if pending is not None and pending.facts.state != "sealed":
        call.checked()
        await service.pending.remove(pending)
        return {}
    snapshot, ident = await service.snapshot(call.get("SnapshotId")), call.get("SnapshotId")
    if snapshot.record.protected:
        raise _protected(ident)
    call.checked()
    try:
        await snapshots.delete(service.client, snapshot.record.id)
    except SnapshotNotFoundError as error:
        raise ApiError("Unavailable", f"{ident} was renamed or deleted just now") from error
    except SnapshotProtectedError as error:
        raise _protected(ident) from error
    return {}


def _protected(ident: str) -> ApiError:
    # Cleanup scripts ignore this error code.
    return ApiError("InvalidSnapshot.InUse", f"The snapshot {ident} is protected or locked")


async def describe_snapshot_attribute(service: Service, call: Call) -> dict[str, Any]:
    """Show an attribute: all snapshots have the defaults."""
    await service.snapshot(call.get("SnapshotId"))
    names = {"productCodes": "ProductCodes", "createVolumePermission": "CreateVolumePermissions"}
    return {"SnapshotId": call.get("SnapshotId"), names[call.get("Attribute")]: []}


# -- fast restores: volumes are complete from the beginning here, whatever is asked for ------------


def _fast(service: Service, snapshot: Snapshot) -> list[dict[str, Any]]:
    """Return the zones for which fast restores of a snapshot are enabled."""
    facts = facts_of(snapshot.record.attributes, SnapshotFacts) or SnapshotFacts()
    return [
        {
            "SnapshotId": service.ids.snapshot(snapshot.record.id),
            "AvailabilityZone": zone,
            "AvailabilityZoneId": service.zones.get(zone),
            "State": "enabled",
            "OwnerId": service.ids.account,
            "EnabledTime": float(since),
        }
        for zone, since in facts.fast_restores.items()
    ]


async def describe_fast_snapshot_restores(service: Service, call: Call) -> dict[str, Any]:
    """List the snapshots and zones for which they are enabled."""
    found: list[Resource] = []
    for snapshot in await service.snapshots():
        found += _fast(service, snapshot)
    shown, token = call.filtered_page(found, FAST_FILTERS, "SnapshotId", "AvailabilityZone")
    return {"FastSnapshotRestores": shown, "NextToken": token}


async def enable_fast_snapshot_restores(service: Service, call: Call) -> dict[str, Any]:
    """Enable fast restores; this only changes what is reported."""
    now = repr(time.time())
    return await _change_fast(
        service, call, lambda old, zones: {**dict.fromkeys(zones, now), **old}
    )


async def disable_fast_snapshot_restores(service: Service, call: Call) -> dict[str, Any]:
    """Disable fast restores."""
    return await _change_fast(
        service, call, lambda old, zones: {k: v for k, v in old.items() if k not in zones}
    )


async def _change_fast(service: Service, call: Call, change: Any) -> dict[str, Any]:
    named = [(zone, None) for zone in call.get("AvailabilityZones") or ()]
    named += [(None, ident) for ident in call.get("AvailabilityZoneIds") or ()]
    zones: Collection[str] = [zone for each in named if (zone := service.zone(*each)) is not None]
    if not zones:
        raise missing("AvailabilityZone")
    idents = call.get("SourceSnapshotIds")
    chosen = [await service.snapshot(ident) for ident in idents]
    call.checked()

    def edit(snapshot: Snapshot, attributes: dict[str, str]) -> Mapping[str, str]:
        facts = facts_of(attributes, SnapshotFacts) or SnapshotFacts(description(snapshot))
        changed = replace(facts, fast_restores=change(facts.fast_restores, zones))
        return with_facts(attributes, changed)

    for snapshot in chosen:
        await edit_attributes(service.client, [snapshot.record.id], partial(edit, snapshot))
    state = "enabled" if call.action.startswith("Enable") else "disabled"
    done = [
        {"SnapshotId": ident, "AvailabilityZone": zone, "State": state}
        for ident in idents
        for zone in zones
    ]
    return {"Successful": done, "Unsuccessful": []}
