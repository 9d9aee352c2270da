"""Check the fields of requests, and turn them into plain values.

Everything here raises UsageError, which is INVALID_ARGUMENT, unless it says otherwise.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from grpc import StatusCode

from sheepfs.admin.disks import steps
from sheepfs.admin.nodes import disk_classes
from sheepfs.admin.platforms.platform_volumes import Order
from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import MAX_VDI_SIZE
from sheepfs.core.names import check_copies
from sheepfs.runtime.units import parse_count
from sheepfs_csi.filesystems import DEFAULT_FILESYSTEM, FILESYSTEMS
from sheepfs_csi.messages import AccessMode, Message
from sheepfs_csi.status import CallError

DEFAULT_BYTES = 1 << 30
BLOCK_BYTES = 4096
"""Sizes are multiples of this, so that a loop device and a file system use all of a disk."""
_OF_KUBERNETES = "csi.storage.k8s.io/"
"""Prefix of the parameters that the sidecars add, such as the name of the claim."""
_SHARED = (AccessMode.MULTI_NODE_SINGLE_WRITER, AccessMode.MULTI_NODE_MULTI_WRITER)


@dataclass(frozen=True, slots=True)
class Access:
    """How a volume is used.

    Attributes:
        filesystem: empty for a block volume.
        shared: several hosts have it open, and take no lock.
    """

    filesystem: str
    mount_flags: tuple[str, ...]
    shared: bool
    read_only: bool

    @property
    def least_bytes(self) -> int:
        """The size of the smallest volume that can be used so."""
        return FILESYSTEMS[self.filesystem].least_bytes if self.filesystem else BLOCK_BYTES


def require(request: Message, *names: str) -> None:
    """Refuse a request that lacks one of these fields."""
    present = {field.name for field, _ in request.ListFields()}
    if missing := [name for name in names if name not in present]:
        raise UsageError(f"{missing[0]} is missing")


def absolute_path(text: str) -> Path:
    """Return a path as the table of mounts has it; the path itself is not touched."""
    path = Path(text)
    if not path.is_absolute() or path.name in ("", "..") or "\0" in text:
        raise UsageError(f"{text!r} is not an absolute path below /")
    return path.parent.resolve() / path.name


def access_of(capability: Message) -> Access:
    """Read a VolumeCapability."""
    is_block, mode = capability.HasField("block"), capability.access_mode.mode
    if is_block == capability.HasField("mount"):
        raise UsageError("a volume capability has either block or mount")
    if mode not in list(AccessMode):
        raise UsageError(f"access mode {mode} is not supported: use ReadWriteOnce")
    if mode in _SHARED and not is_block:
        raise UsageError("a file system has one host: ReadWriteMany needs volumeMode: Block")
    filesystem = "" if is_block else capability.mount.fs_type or DEFAULT_FILESYSTEM
    if filesystem and filesystem not in FILESYSTEMS:
        raise UsageError(f"file system {filesystem!r}: use {' or '.join(FILESYSTEMS)}")
    read_only = mode == AccessMode.SINGLE_NODE_READER_ONLY
    return Access(filesystem, tuple(capability.mount.mount_flags), mode in _SHARED, read_only)


def check_parameters(parameters: Mapping[str, str], *known: str) -> None:
    """Refuse a parameter that would have no effect: it is probably mistyped."""
    for name in parameters:
        if name not in known and not name.startswith(_OF_KUBERNETES):
            raise UsageError(f"unknown parameter {name!r}: there are {', '.join(known) or 'none'}")


def order_of(parameters: Mapping[str, str]) -> Order:
    """Read the parameters of a StorageClass."""
    check_parameters(parameters, "copies", "iops", "bandwidth", "class")
    copies = parse_count(parameters["copies"], "copies") if "copies" in parameters else None
    if copies is not None:
        check_copies(copies)
    iops = steps.read_iops(parameters.get("iops", "unlimited"))
    bandwidth = steps.read_bandwidth(parameters.get("bandwidth", "unlimited"))
    if (device_class := parameters.get("class")) is not None:
        disk_classes.parse_class(device_class)
    return Order(copies, iops, bandwidth, device_class=device_class)


def size_range(capacity: Message, floor: int = BLOCK_BYTES) -> tuple[int, int]:
    """Return the least and the most bytes that a CapacityRange allows; at least `floor`.

    Raises:
        CallError: OUT_OF_RANGE, no volume can have such a size.
    """
    required, limit = capacity.required_bytes, capacity.limit_bytes
    if min(required, limit) < 0 or 0 < limit < required:
        raise UsageError(f"capacity range of {required} to {limit} bytes")
    least = max(floor, -(-required // BLOCK_BYTES) * BLOCK_BYTES)
    most = min(limit or MAX_VDI_SIZE, MAX_VDI_SIZE) // BLOCK_BYTES * BLOCK_BYTES
    if least > most:
        raise CallError(
            StatusCode.OUT_OF_RANGE,
            f"such a volume has {floor} to {MAX_VDI_SIZE} bytes, in steps of {BLOCK_BYTES}",
        )
    return least, most
