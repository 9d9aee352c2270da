"""The actions on volumes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ebs import performance
from ebs.api_errors import ApiError, invalid, missing, unsupported
from ebs.filters import Resource
from ebs.once import token_of
from ebs.resources import (
    GIB,
    Call,
    EbsVolume,
    Service,
    VolumeAttachment,
    choose,
    gib,
    no_volume,
    volume_tags,
)
from ebs.tags import COPIES, specified
from sheepfs.admin.disks import vdis
from sheepfs.admin.platforms.ebs import provisioning
from sheepfs.admin.platforms.ebs.records import VolumeFacts, with_facts
from sheepfs.core.clustermap import MAX_COPIES
from sheepfs.core.errors import HeldElsewhereError, VdiNotFoundError
from sheepfs.core.geometry import MAX_VDI_SIZE

FILTERS = {
    "attachment.attach-time": "Attachments.AttachTime",
    "attachment.delete-on-termination": "Attachments.DeleteOnTermination",
    "attachment.device": "Attachments.Device",
    "attachment.instance-id": "Attachments.InstanceId",
    "attachment.status": "Attachments.State",
    "availability-zone": "AvailabilityZone",
    "availability-zone-id": "AvailabilityZoneId",
    "create-time": "CreateTime",
    "encrypted": "Encrypted",
    "fast-restored": "FastRestored",
    "multi-attach-enabled": "MultiAttachEnabled",
    "operator.managed": "Operator.Managed",
    "operator.principal": "Operator.Principal",
    "size": "Size",
    "snapshot-id": "SnapshotId",
    "status": "State",
    "tag:": "Tags",
    "tag-key": "Tags.Key",
    "volume-id": "VolumeId",
    "volume-type": "VolumeType",
}


def describe(service: Service, volume: EbsVolume) -> dict[str, Any]:
    """Return a volume in response form."""
    record, facts, size = volume.record, volume.facts, gib(volume.record.size)
    zone = facts.zone if facts.zone in service.zones else next(iter(service.zones))
    limits = performance.shown(facts, size)
    return {
        "VolumeId": service.ids.volume(record.id),
        "Size": size,
        "SnapshotId": facts.snapshot,
        "SourceVolumeId": facts.source or None,
        "AvailabilityZone": zone,
        "AvailabilityZoneId": service.zones[zone],
        "State": "in-use" if volume.holder or volume.attachments else "available",
        "CreateTime": record.created,
        "VolumeType": facts.type,
        "Iops": limits.iops,
        "Throughput": limits.throughput,
        "Encrypted": service.settings.encrypted_disks,
        "MultiAttachEnabled": False,
        "FastRestored": False,
        "Operator": {"Managed": False},
        "Attachments": [attachment(service, volume, each) for each in volume.attachments],
        "Tags": volume_tags(volume) or None,
    }


def attachment(
    service: Service, volume: EbsVolume, found: VolumeAttachment, state: str = "attached"
) -> dict[str, Any]:
    """Return an attachment in response form."""
    return {
        "VolumeId": service.ids.volume(volume.record.id),
        "InstanceId": found.instance,
        "Device": found.device,
        "State": state,
        "AttachTime": found.since,
        "DeleteOnTermination": False,
    }


def wanted_size(call: Call, least_bytes: int) -> int:
    """Return how large a volume is to be, in bytes. Raises ApiError."""
    wanted = call.get("Size")
    if wanted is None:
        if not least_bytes:
            raise missing("size/snapshot")
        return gib(least_bytes) * GIB
    if not 1 <= wanted <= MAX_VDI_SIZE // GIB:
        raise invalid(f"A size of {wanted} GiB: a volume has 1 to {MAX_VDI_SIZE // GIB}")
    size: int = wanted * GIB
    if size < least_bytes:
        raise invalid(f"A size of {wanted} GiB is less than the {gib(least_bytes)} GiB there are")
    return size


def check_encryption(service: Service, call: Call) -> None:
    """Refuse a request for encryption that the cluster does not provide (ApiError)."""
    if call.get("KmsKeyId"):
        if not call.get("Encrypted"):
            raise ApiError(
                "InvalidParameterDependency",
                "The parameter KmsKeyId requires the parameter Encrypted to be set.",
            )
        raise unsupported("A key for each volume (KmsKeyId)")
    if call.get("Encrypted") and not service.settings.encrypted_disks:
        raise ApiError(
            "UnsupportedOperation",
            "sheepfs does not encrypt volumes. If the disks of all storage nodes are encrypted,"
            " start sheepfs-ebs with --encrypted-disks",
        )


def wanted_facts(call: Call, old: VolumeFacts) -> VolumeFacts:
    """Return facts with the type and limits that a request wants. Raises ApiError."""
    if call.get("MultiAttachEnabled"):
        raise unsupported("Multi-Attach (a volume has one writer)")
    kind = call.get("VolumeType", old.type)
    kept = old if kind == old.type else VolumeFacts()
    iops = call.get("Iops", kept.iops or None)
    throughput = call.get("Throughput", kept.throughput or None)
    performance.check(kind, iops, throughput)
    return replace(old, type=kind, iops=iops or 0, throughput=throughput or 0)


def _copies(text: str | None) -> int:
    """Parse the requested number of replicas; 0 if none was given. Raises ApiError."""
    if text is None:
        return 0
    if text not in [str(number + 1) for number in range(MAX_COPIES)]:
        raise invalid(f"{COPIES} is {text}: use 1 to {MAX_COPIES}")
    return int(text)


async def _make(
    service: Service,
    call: Call,
    size: int,
    attributes: Mapping[str, str],
    *,
    source: int,
    copies: int | None = None,
) -> EbsVolume:
    """Create a volume: a clone of the VDI or snapshot `source`, or an empty one if that is 0."""
    made = await provisioning.create_vdi(
        service.client, size, attributes, source=source, copies=copies, token=token_of(call)
    )
    await service.changed(made.name)
    return await service.as_volume(made)


async def create_volume(service: Service, call: Call) -> dict[str, Any]:
    """Create a volume, empty or from a snapshot."""
    zone = service.zone(call.get("AvailabilityZone"), call.get("AvailabilityZoneId"))
    if zone is None:
        raise missing("AvailabilityZone")
    check_encryption(service, call)
    snapshot = call.get("SnapshotId", "")
    facts = wanted_facts(call, VolumeFacts(zone=zone, snapshot=snapshot, is_made_here=True))
    tags = specified(call, "volume")
    copies = _copies(tags.pop(COPIES, None))
    source = (await service.snapshot(snapshot)).record if snapshot else None
    if source and copies:
        raise unsupported(f"{COPIES} for a volume of a snapshot (see sheepctl vdi copies)")
    size = wanted_size(call, source.size if source else 0)
    call.checked()
    made = await _make(
        service, call, size, with_facts(tags, facts), source=source.id if source else 0,
        copies=copies or None,
    )  # fmt: skip
    return describe(service, made)


async def copy_volumes(service: Service, call: Call) -> dict[str, Any]:
    """Clone a volume, even while it is being written to."""
    check_encryption(service, call)
    source = await service.volume(call.get("SourceVolumeId"))
    facts = wanted_facts(
        call,
        replace(
            source.facts, snapshot="", source=call.get("SourceVolumeId"), modification={},
            is_made_here=True,
        ),
    )  # fmt: skip
    size, tags = wanted_size(call, source.record.size), specified(call, "volume")
    call.checked()
    made = await _make(service, call, size, with_facts(tags, facts), source=source.record.id)
    return {"Volumes": [describe(service, made)]}


async def describe_volumes(service: Service, call: Call) -> dict[str, Any]:
    """List volumes: every VDI is one."""
    resources = [describe(service, volume) for volume in await service.volumes()]
    shown, token = listed(call, resources, FILTERS)
    return {"Volumes": shown, "NextToken": token}


def listed(
    call: Call, resources: list[dict[str, Any]], paths: Mapping[str, str]
) -> tuple[list[Resource], str | None]:
    """Return the page of volumes that a request wants. Raises ApiError: one is not there."""
    found, lacking = choose(resources, "VolumeId", call.get("VolumeIds"))
    if lacking is not None:
        raise no_volume(lacking)
    return call.filtered_page(found, paths, "VolumeId")


async def delete_volume(service: Service, call: Call) -> dict[str, Any]:
    """Put a volume into the trash; its snapshots stay."""
    ident = call.get("VolumeId")
    volume = await service.volume(ident)
    await check_free(service, ident, volume)
    call.checked()
    try:
        await vdis.delete(service.client, volume.record.id)
    except VdiNotFoundError as error:
        raise ApiError("Unavailable", f"{ident} was renamed or deleted just now") from error
    except HeldElsewhereError as error:
        raise in_use(ident, error.owner or "a mount that does not answer") from error
    return {}


def in_use(ident: str, holder: str) -> ApiError:
    """Return the error for a volume that is in use."""
    return ApiError("VolumeInUse", f"Volume {ident} is currently attached to {holder}")


async def check_free(service: Service, ident: str, volume: EbsVolume) -> None:
    """Refuse a volume that is in use (ApiError).

    A mount holds a file for a moment after a program closes it, so wait for that first.
    """
    if volume.attachments or (volume.holder and not await service.is_let_go(volume.record.id)):
        instances = ", ".join(each.instance for each in volume.attachments)
        raise in_use(ident, instances or volume.holder)


async def describe_volume_attribute(service: Service, call: Call) -> dict[str, Any]:
    """Show an attribute: all volumes have the defaults."""
    await service.volume(call.get("VolumeId"))
    values: dict[str, dict[str, Any]] = {
        "autoEnableIO": {"AutoEnableIO": {"Value": False}},
        "productCodes": {"ProductCodes": []},
    }
    return {"VolumeId": call.get("VolumeId"), **values[call.get("Attribute")]}
