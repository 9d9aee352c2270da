"""The Controller service: volumes and snapshots of the cluster. It keeps no state."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from grpc import StatusCode

from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.platforms import platform_volumes
from sheepfs.core.errors import UsageError, VdiNotFoundError
from sheepfs_csi.arguments import (
    DEFAULT_BYTES,
    access_of,
    check_parameters,
    order_of,
    require,
    size_range,
)
from sheepfs_csi.backend import Backend, InFlight
from sheepfs_csi.messages import ControllerCapability, Message, Reply
from sheepfs_csi.status import CallError
from sheepfs_csi.volume_ids import id_for, id_of, snapshot_name, volume_name

_AFTER = "after:"
"""A page's token is this and its last id, which stays valid when that item is deleted."""


class Controller:
    """Each public method is the call of that name."""

    def __init__(self, backend: Backend) -> None:
        self._run = backend.run
        self._folder = backend.folder
        self._in_flight = InFlight()

    def controller_get_capabilities(self, request: Message) -> Reply:
        """Declare no attaching: the lock that staging takes decides who has a volume."""
        return {"capabilities": [{"rpc": {"type": each}} for each in ControllerCapability]}

    def create_volume(self, request: Message) -> Reply:
        """Create an empty volume, or a clone of a volume or snapshot."""
        require(request, "name", "volume_capabilities")
        check_parameters(request.mutable_parameters)
        accesses = [access_of(each) for each in request.volume_capabilities]
        order = replace(
            order_of(request.parameters),
            shared=any(access.shared for access in accesses),
            source=self._source_of(request),
        )
        floor = max(access.least_bytes for access in accesses)
        least, most = size_range(request.capacity_range, floor)
        if not (request.capacity_range.required_bytes or order.source):
            least = min(DEFAULT_BYTES, most)
        name = volume_name(self._folder, id_for(request.name))
        with self._in_flight.claim(name):
            volume = _volume(self._run(platform_volumes.provision, name, order, least, most))
        if order.source:
            volume["content_source"] = request.volume_content_source
        return {"volume": volume}

    def _source_of(self, request: Message) -> str:
        if not request.HasField("volume_content_source"):
            return ""
        source = request.volume_content_source
        if source.HasField("snapshot"):
            require(source.snapshot, "snapshot_id")
            return snapshot_name(self._folder, source.snapshot.snapshot_id)
        require(source.volume, "volume_id")
        return volume_name(self._folder, source.volume.volume_id)

    def delete_volume(self, request: Message) -> Reply:
        """Put a volume that nobody uses into the trash. Its snapshots stay usable."""
        require(request, "volume_id")
        with suppress(VdiNotFoundError):
            name = volume_name(self._folder, request.volume_id)
            with self._in_flight.claim(name):
                self._run(platform_volumes.delete, name)
        return {}

    def validate_volume_capabilities(self, request: Message) -> Reply:
        """Confirm that a volume can be used in all these ways, or say why not."""
        require(request, "volume_id", "volume_capabilities")
        vdi = self._run(vdis.get, volume_name(self._folder, request.volume_id))
        try:
            accesses = [access_of(each) for each in request.volume_capabilities]
        except UsageError as error:
            return {"message": str(error)}
        if any(access.shared for access in accesses) and not platform_volumes.is_shared(vdi):
            return {"message": "the volume was not created for ReadWriteMany"}
        confirmed: Reply = {"volume_capabilities": request.volume_capabilities}
        if request.parameters:
            order = order_of(request.parameters)
            wanted = (order.copies or vdi.copies, order.iops, order.bandwidth)
            has_class = order.device_class in (None, vdi.device_class)
            if not has_class or wanted != (vdi.copies, vdi.iops, vdi.bandwidth):
                return {"message": "the volume has other parameters"}
            confirmed["parameters"] = dict(request.parameters)
        return {"confirmed": confirmed}

    def list_volumes(self, request: Message) -> Reply:
        """Return a page of the volumes."""
        found = self._run(platform_volumes.list_volumes, self._folder)
        return _page(request, {id_of(vdi.name): {"volume": _volume(vdi)} for vdi in found})

    def get_capacity(self, request: Message) -> Reply:
        """Return how much can still be written to such volumes, which are thin."""
        order = order_of(request.parameters)
        try:
            for capability in request.volume_capabilities:
                # The provisioner asks with an access mode that is left open.
                if capability.access_mode.mode:
                    access_of(capability)
        except UsageError:
            return {"available_capacity": 0}
        terms = order.copies, order.device_class, self._folder
        return {"available_capacity": self._run(platform_volumes.writable_bytes, *terms)}

    def controller_expand_volume(self, request: Message) -> Reply:
        """Grow a volume, also one in use."""
        require(request, "volume_id", "capacity_range")
        least, most = size_range(request.capacity_range)
        name = volume_name(self._folder, request.volume_id)
        with self._in_flight.claim(name):
            vdi = self._run(vdis.get, name)
            if vdi.size > most:
                raise CallError(StatusCode.OUT_OF_RANGE, f"{name} has {vdi.size} bytes already")
            if vdi.size < least:
                vdi = self._run(vdis.grow, vdi.id, least)
        # Also for a block volume: its loop device must be told.
        return {"capacity_bytes": vdi.size, "node_expansion_required": True}

    def create_snapshot(self, request: Message) -> Reply:
        """Take a snapshot, which is ready at once."""
        require(request, "name", "source_volume_id")
        check_parameters(request.parameters)
        name, tag = volume_name(self._folder, request.source_volume_id), id_for(request.name)
        with self._in_flight.claim(f"@{tag}"):
            return {"snapshot": _snapshot(self._run(platform_volumes.take_snapshot, name, tag))}

    def delete_snapshot(self, request: Message) -> Reply:
        """Put a snapshot into the trash. Its clones keep their data."""
        require(request, "snapshot_id")
        with suppress(VdiNotFoundError):
            name = snapshot_name(self._folder, request.snapshot_id)
            with self._in_flight.claim(f"@{request.snapshot_id.partition('@')[2]}"):
                self._run(snapshots.delete, name, missing_ok=True)
        return {}

    def list_snapshots(self, request: Message) -> Reply:
        """Return a page of all snapshots, of those of one volume, or one snapshot."""
        entries = {
            id_of(found.name): {"snapshot": _snapshot(found)}
            for found in self._run(platform_volumes.list_snapshots, self._folder)
            if request.snapshot_id in ("", id_of(found.name))
            and request.source_volume_id in ("", id_of(found.vdi_name))
        }
        return _page(request, entries)


def _volume(vdi: VdiInfo) -> Reply:
    return {"volume_id": id_of(vdi.name), "capacity_bytes": vdi.size}


def _snapshot(snapshot: SnapshotInfo) -> Reply:
    seconds, fraction = divmod(snapshot.created, 1)
    return {
        "snapshot_id": id_of(snapshot.name),
        "source_volume_id": id_of(snapshot.vdi_name),
        "size_bytes": snapshot.size,
        "creation_time": {"seconds": int(seconds), "nanos": int(fraction * 1e9)},
        "ready_to_use": True,
    }


def _page(request: Message, entries: Mapping[str, Reply]) -> Reply:
    """Return the requested part of the entries, which are given by id; an empty id is left out."""
    token = request.starting_token
    if request.max_entries < 0:
        raise UsageError("max_entries is negative")
    if token and not token.startswith(_AFTER):
        raise CallError(StatusCode.ABORTED, f"{token!r} is not a token of this driver")
    rest = sorted(key for key in entries if key > token.removeprefix(_AFTER))
    page = rest[: request.max_entries or None]
    next_token = _AFTER + page[-1] if len(page) < len(rest) else ""
    return {"entries": [entries[key] for key in page], "next_token": next_token}
