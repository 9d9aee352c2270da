"""The messages of CSI and of kubelet's plugin registration, as far as the driver uses them.

Source: the Container Storage Interface specification 1.12, and Kubernetes' pluginregistration/v1.
Only field numbers and wire types travel. So enums are declared as integers, the members of a oneof
as plain fields, and messages of one shape share a declaration. protobuf skips all other fields.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, TypeAlias

from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

Message: TypeAlias = Any
"""An instance of one of the classes that are built here."""
Reply: TypeAlias = dict[str, Any]
"""The fields of a response; a nested message is a dict, too."""


class AccessMode(IntEnum):
    """The access modes that the driver serves."""

    SINGLE_NODE_WRITER = 1
    SINGLE_NODE_READER_ONLY = 2
    MULTI_NODE_SINGLE_WRITER = 4
    MULTI_NODE_MULTI_WRITER = 5


class ControllerCapability(IntEnum):
    """What the controller service declares."""

    CREATE_DELETE_VOLUME = 1
    LIST_VOLUMES = 3
    GET_CAPACITY = 4
    CREATE_DELETE_SNAPSHOT = 5
    LIST_SNAPSHOTS = 6
    CLONE_VOLUME = 7
    EXPAND_VOLUME = 9


class NodeCapability(IntEnum):
    """What the node service declares."""

    STAGE_UNSTAGE_VOLUME = 1
    GET_VOLUME_STATS = 2
    EXPAND_VOLUME = 3


CONTROLLER_SERVICE = 1
ONLINE_EXPANSION = 1
UNIT_BYTES, UNIT_INODES = 1, 2

# A field is NUMBER:NAME, which is a string, or NUMBER:NAME:TYPE. `[]` after a type repeats it.
_SHAPES = {
    "Empty": "",
    "BoolValue": "1:value:bool",
    "Timestamp": "1:seconds:int64 2:nanos:int32",
    "Typed": "1:type:int32",
    "Capability": "1:rpc:Typed",
    "PluginCapability": "1:service:Typed 2:volume_expansion:Typed",
    "MountVolume": "1:fs_type 2:mount_flags:string[]",
    "AccessMode": "1:mode:int32",
    "VolumeCapability": "1:block:Empty 2:mount:MountVolume 3:access_mode:AccessMode",
    "CapacityRange": "1:required_bytes:int64 2:limit_bytes:int64",
    "SnapshotSource": "1:snapshot_id",
    "VolumeSource": "1:volume_id",
    "ContentSource": "1:snapshot:SnapshotSource 2:volume:VolumeSource",
    "Volume": "1:capacity_bytes:int64 2:volume_id 4:content_source:ContentSource",
    "VolumeEntry": "1:volume:Volume",
    "Snapshot": "1:size_bytes:int64 2:snapshot_id 3:source_volume_id 4:creation_time:Timestamp"
    " 5:ready_to_use:bool",
    "SnapshotEntry": "1:snapshot:Snapshot",
    "Confirmed": "2:volume_capabilities:VolumeCapability[] 3:parameters:map",
    "Usage": "1:available:int64 2:total:int64 3:used:int64 4:unit:int32",
}

SERVICES = {
    "csi.v1.Identity": {
        "GetPluginInfo": ("", "1:name 2:vendor_version"),
        "GetPluginCapabilities": ("", "1:capabilities:PluginCapability[]"),
        "Probe": ("", "1:ready:BoolValue"),
    },
    "csi.v1.Controller": {
        "ControllerGetCapabilities": ("", "1:capabilities:Capability[]"),
        "CreateVolume": (
            "1:name 2:capacity_range:CapacityRange 3:volume_capabilities:VolumeCapability[]"
            " 4:parameters:map 6:volume_content_source:ContentSource 8:mutable_parameters:map",
            "1:volume:Volume",
        ),
        "DeleteVolume": ("1:volume_id", ""),
        "ValidateVolumeCapabilities": (
            "1:volume_id 3:volume_capabilities:VolumeCapability[] 4:parameters:map",
            "1:confirmed:Confirmed 2:message",
        ),
        "ListVolumes": (
            "1:max_entries:int32 2:starting_token",
            "1:entries:VolumeEntry[] 2:next_token",
        ),
        "GetCapacity": (
            "1:volume_capabilities:VolumeCapability[] 2:parameters:map",
            "1:available_capacity:int64",
        ),
        "ControllerExpandVolume": (
            "1:volume_id 2:capacity_range:CapacityRange",
            "1:capacity_bytes:int64 2:node_expansion_required:bool",
        ),
        "CreateSnapshot": ("1:source_volume_id 2:name 4:parameters:map", "1:snapshot:Snapshot"),
        "DeleteSnapshot": ("1:snapshot_id", ""),
        "ListSnapshots": (
            "1:max_entries:int32 2:starting_token 3:source_volume_id 4:snapshot_id",
            "1:entries:SnapshotEntry[] 2:next_token",
        ),
    },
    "csi.v1.Node": {
        "NodeGetCapabilities": ("", "1:capabilities:Capability[]"),
        "NodeGetInfo": ("", "1:node_id"),
        "NodeStageVolume": (
            "1:volume_id 3:staging_target_path 4:volume_capability:VolumeCapability",
            "",
        ),
        "NodeUnstageVolume": ("1:volume_id 2:staging_target_path", ""),
        "NodePublishVolume": (
            "1:volume_id 3:staging_target_path 4:target_path 5:volume_capability:VolumeCapability"
            " 6:readonly:bool",
            "",
        ),
        "NodeUnpublishVolume": ("1:volume_id 2:target_path", ""),
        "NodeGetVolumeStats": ("1:volume_id 2:volume_path", "1:usage:Usage[]"),
        "NodeExpandVolume": (
            "1:volume_id 2:volume_path 3:capacity_range:CapacityRange",
            "1:capacity_bytes:int64",
        ),
    },
    "pluginregistration.Registration": {
        "GetInfo": ("", "1:type 2:name 3:endpoint 4:supported_versions:string[]"),
        "NotifyRegistrationStatus": ("1:plugin_registered:bool 2:error", ""),
    },
}
"""Service -> method -> the fields of its request and of its response."""

_SCALARS = {
    "string": Field.TYPE_STRING,
    "bool": Field.TYPE_BOOL,
    "int32": Field.TYPE_INT32,
    "int64": Field.TYPE_INT64,
}


def _declare(message: Any, fields: str) -> None:
    for text in fields.split():
        number, name, kind = (*text.split(":"), "string")[:3]
        if kind == "map":
            entry = message.nested_type.add(name=f"{name.title().replace('_', '')}Entry")
            entry.options.map_entry = True
            _declare(entry, "1:key 2:value")
            kind = f"{message.name}.{entry.name}[]"
        label = Field.LABEL_REPEATED if kind.endswith("[]") else Field.LABEL_OPTIONAL
        field = message.field.add(name=name, number=int(number), label=label)
        kind = kind.removesuffix("[]")
        field.type = _SCALARS.get(kind, Field.TYPE_MESSAGE)
        if kind not in _SCALARS:
            field.type_name = f".{kind}"


def _build() -> dict[str, Any]:
    shapes = dict(_SHAPES)
    for methods in SERVICES.values():
        for method, (request, response) in methods.items():
            shapes |= {f"{method}Request": request, f"{method}Response": response}
    file = FileDescriptorProto(name="sheepfs_csi.proto", syntax="proto3")
    for name, fields in shapes.items():
        _declare(file.message_type.add(name=name), fields)
    built = DescriptorPool().AddSerializedFile(file.SerializeToString())
    return {name: GetMessageClass(built.message_types_by_name[name]) for name in shapes}


_CLASSES = _build()


def classes_of(method: str) -> tuple[Any, Any]:
    """Return the classes of a method's request and response."""
    return _CLASSES[f"{method}Request"], _CLASSES[f"{method}Response"]
