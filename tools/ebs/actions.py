"""The table of all actions: handler, supported parameters, and whether the action writes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, NamedTuple, TypeAlias

from ebs import (
    copying,
    direct,
    instances,
    modifications,
    places,
    recycle_bin,
    snapshot_actions,
    snapshot_locks,
    status,
    tags,
    volume_actions,
)
from ebs.api_errors import ApiError, unsupported
from ebs.model import Model
from ebs.query import parse
from ebs.resources import Call, Service

Handler: TypeAlias = Callable[[Service, Call], Awaitable[dict[str, Any]]]

_REPORT_MISSING = ("CreateTags", "DeleteTags")
"""Their handlers refuse a request that lacks a required parameter, because Amazon's message does
not call it by its name in the form."""


class Action(NamedTuple):
    """A row of the table.

    Attributes:
        parameters: the supported ones; Amazon's other parameters are refused.
        writes: read-only keys may not call it.
        is_logged: log each call, if it writes. False for actions called thousands of times.
    """

    handler: Handler
    parameters: Collection[str]
    writes: bool
    is_logged: bool = True


def _reads(handler: Handler, parameters: str = "") -> Action:
    return Action(handler, frozenset(f"DryRun {parameters}".split()), False)


def _writes(handler: Handler, parameters: str) -> Action:
    return Action(handler, frozenset(f"DryRun {parameters}".split()), True)


_PAGES = "MaxResults NextToken"
_LIST = f"Filters {_PAGES}"
# Accepted without effect: IncludeManagedResources (there are none), VolumeInitializationRate and
# CompletionDurationMinutes (data is available at once), AllRegions, AllAvailabilityZones. Clients
# add DestinationRegion and PresignedUrl to each CopySnapshot.
_VOLUME = (
    "ClientToken Encrypted Iops KmsKeyId MultiAttachEnabled Size TagSpecifications Throughput"
    " VolumeType"
)
EC2: Mapping[str, Action] = {
    "CreateVolume": _writes(
        volume_actions.create_volume,
        f"AvailabilityZone AvailabilityZoneId SnapshotId VolumeInitializationRate {_VOLUME}",
    ),
    "CopyVolumes": _writes(volume_actions.copy_volumes, f"SourceVolumeId {_VOLUME}"),
    "DescribeVolumes": _reads(
        volume_actions.describe_volumes, f"VolumeIds IncludeManagedResources {_LIST}"
    ),
    "DeleteVolume": _writes(volume_actions.delete_volume, "VolumeId"),
    "ModifyVolume": _writes(
        modifications.modify_volume, "VolumeId Size VolumeType Iops Throughput MultiAttachEnabled"
    ),
    "DescribeVolumesModifications": _reads(
        modifications.describe_volumes_modifications, f"VolumeIds IncludeManagedResources {_LIST}"
    ),
    "DescribeVolumeAttribute": _reads(
        volume_actions.describe_volume_attribute, "VolumeId Attribute"
    ),
    "DescribeVolumeStatus": _reads(
        status.describe_volume_status, f"VolumeIds IncludeManagedResources {_LIST}"
    ),
    "CreateSnapshot": _writes(
        snapshot_actions.create_snapshot, "VolumeId Description TagSpecifications"
    ),
    "CreateSnapshots": _writes(
        snapshot_actions.create_snapshots,
        "InstanceSpecification Description TagSpecifications CopyTagsFromSource",
    ),
    "LockSnapshot": _writes(
        snapshot_locks.lock_snapshot,
        "SnapshotId LockMode CoolOffPeriod LockDuration ExpirationDate",
    ),
    "UnlockSnapshot": _writes(snapshot_locks.unlock_snapshot, "SnapshotId"),
    "DescribeLockedSnapshots": _reads(
        snapshot_locks.describe_locked_snapshots, f"SnapshotIds {_LIST}"
    ),
    "CopySnapshot": _writes(
        copying.copy_snapshot,
        "SourceRegion SourceSnapshotId Description TagSpecifications Encrypted KmsKeyId"
        " CompletionDurationMinutes DestinationRegion PresignedUrl",
    ),
    "DescribeSnapshots": _reads(
        snapshot_actions.describe_snapshots, f"SnapshotIds OwnerIds RestorableByUserIds {_LIST}"
    ),
    "DeleteSnapshot": _writes(snapshot_actions.delete_snapshot, "SnapshotId"),
    "DescribeSnapshotAttribute": _reads(
        snapshot_actions.describe_snapshot_attribute, "SnapshotId Attribute"
    ),
    "DescribeFastSnapshotRestores": _reads(snapshot_actions.describe_fast_snapshot_restores, _LIST),
    "EnableFastSnapshotRestores": _writes(
        snapshot_actions.enable_fast_snapshot_restores,
        "AvailabilityZones AvailabilityZoneIds SourceSnapshotIds",
    ),
    "DisableFastSnapshotRestores": _writes(
        snapshot_actions.disable_fast_snapshot_restores,
        "AvailabilityZones AvailabilityZoneIds SourceSnapshotIds",
    ),
    "CreateTags": _writes(tags.create_tags, "Resources Tags"),
    "DeleteTags": _writes(tags.delete_tags, "Resources Tags"),
    "DescribeTags": _reads(tags.describe_tags, _LIST),
    "ListVolumesInRecycleBin": _reads(recycle_bin.list_volumes, f"VolumeIds {_PAGES}"),
    "RestoreVolumeFromRecycleBin": _writes(recycle_bin.restore_volume, "VolumeId"),
    "ListSnapshotsInRecycleBin": _reads(recycle_bin.list_snapshots, f"SnapshotIds {_PAGES}"),
    "RestoreSnapshotFromRecycleBin": _writes(recycle_bin.restore_snapshot, "SnapshotId"),
    "DescribeAvailabilityZones": _reads(
        places.describe_availability_zones, "ZoneNames ZoneIds AllAvailabilityZones Filters"
    ),
    "DescribeRegions": _reads(places.describe_regions, "RegionNames AllRegions Filters"),
    "AttachVolume": _writes(instances.attach_volume, "VolumeId InstanceId Device"),
    "DetachVolume": _writes(instances.detach_volume, "VolumeId InstanceId Device Force"),
    "DescribeInstances": _reads(
        instances.describe_instances, f"InstanceIds IncludeManagedResources {_LIST}"
    ),
    "DescribeInstanceStatus": _reads(
        instances.describe_instance_status,
        f"InstanceIds IncludeAllInstances IncludeManagedResources {_LIST}",
    ),
    "DescribeInstanceTypes": _reads(
        instances.describe_instance_types, f"InstanceTypes IncludeUnsupportedInRegion {_LIST}"
    ),
}
# These handlers refuse unsupported parameters themselves.
DIRECT: Mapping[str, Action] = {
    "ListSnapshotBlocks": _reads(direct.list_snapshot_blocks),
    "ListChangedBlocks": _reads(direct.list_changed_blocks),
    "GetSnapshotBlock": _reads(direct.get_snapshot_block),
    "StartSnapshot": _writes(direct.start_snapshot, ""),
    "PutSnapshotBlock": _writes(direct.put_snapshot_block, "")._replace(is_logged=False),
    "CompleteSnapshot": _writes(direct.complete_snapshot, ""),
}
STS: Mapping[str, Action] = {"GetCallerIdentity": _reads(places.get_caller_identity)}


def prepare(table: Mapping[str, Action], model: Model, fields: Mapping[str, str]) -> dict[str, Any]:
    """Return the parameters of the action that a form asks for.

    Raises:
        ApiError: the action or a parameter is unknown or unsupported.
    """
    name = fields.get("Action", "")
    if name not in table:
        if name in model.others:
            raise unsupported(f"The action {name}")
        raise ApiError("InvalidAction", f"The action {name[:200]} is not valid for this service")
    given = {key: value for key, value in fields.items() if key not in ("Action", "Version")}
    shape = model.operations[name].input
    parameters = parse(given, shape._replace(required=()) if name in _REPORT_MISSING else shape)
    for parameter in parameters.keys() - table[name].parameters:
        raise unsupported(f"The parameter {parameter} of {name}")
    return parameters
