"""The cluster as the actions see it: VDIs and snapshots by their Amazon-style ids."""

from __future__ import annotations

import socket
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ebs.all_machines import AllMachines
from ebs.api_errors import ApiError, invalid
from ebs.filters import Resource, page, select
from ebs.local_machines import LocalMachines
from ebs.pulls import Pulls
from ebs.writer_turns import WriterTurns
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.mounts import wait_visible
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.disks import vdis
from sheepfs.admin.disks.attachments import users, wait_released
from sheepfs.admin.platforms.ebs.pending_snapshots import PendingSnapshots
from sheepfs.admin.platforms.ebs.records import (
    PENDING,
    EbsSettings,
    SnapshotFacts,
    VolumeFacts,
    facts_of,
    tags_among,
)
from sheepfs.admin.platforms.ebs.snapshot_cache import Images
from sheepfs.core.ebs_ids import SNAPSHOT, VOLUME
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.core.records import ClusterConfig, SnapshotRecord, VdiRecord

if TYPE_CHECKING:
    from sheepfs.cluster.cluster import Cluster
    from sheepfs.metadata.snapshot_records import Snapshot

GIB = 1 << 30
FREE_S = 5.0
"""How long to wait for a mount to release a disk."""


class Call(NamedTuple):
    """An authenticated request."""

    action: str
    key: str
    """Access key id."""
    parameters: Mapping[str, Any]

    def get(self, name: str, default: Any = None) -> Any:
        """Return a parameter."""
        return self.parameters.get(name, default)

    def filtered_page(
        self, resources: Iterable[Resource], paths: Mapping[str, str], *keys: str
    ) -> tuple[list[Resource], str | None]:
        """Apply the request's filters (`select`), then its pagination (`page`). Raises ApiError."""
        chosen = select(resources, self.get("Filters", ()), paths)
        return page(chosen, keys, self.get("MaxResults"), self.get("NextToken"))

    def checked(self) -> None:
        """Mark the end of validation, before anything is changed. A dry run stops here."""
        if self.get("DryRun"):
            raise ApiError(
                "DryRunOperation", "Request would have succeeded, but DryRun flag is set."
            )


class VolumeAttachment(NamedTuple):
    """An instance that has a volume.

    Attributes:
        instance: its id.
        device: the device name, such as `/dev/sdf`.
        since: when it was first seen there, in seconds since 1970.
    """

    instance: str
    device: str
    since: float


class EbsVolume(NamedTuple):
    """A VDI.

    Attributes:
        facts: what the API keeps of it.
        holder: who has it in use; empty: nobody.
        attachments: the instances that have it. Several may read it.
    """

    name: str
    record: VdiRecord
    facts: VolumeFacts
    holder: str
    attachments: Sequence[VolumeAttachment] = ()


class Service:
    """What all actions need.

    Args:
        mountpoint: where the files of new volumes and snapshots appear; None: there is no mount.
        sockets: the directory with the monitors of this host's QEMUs.
        libvirt: URI of this host's libvirt; empty: it is left alone.
        config: the cluster's; only its id is used, so the default takes that from the map.

    Attributes:
        client: for the operations of `sheepfs.admin`.
        zones: zone name -> zone id.
    """

    def __init__(
        self,
        cluster: Cluster,
        settings: EbsSettings,
        mountpoint: Path | None,
        sockets: Path,
        libvirt: str = "",
        config: ClusterConfig | None = None,
    ) -> None:
        self.cluster = cluster
        self.catalog = cluster.catalog
        self.client = Client.over(cluster, config)
        self.ids = self.client.session.ids
        self.settings = settings
        names = enumerate(settings.zones.split(","), 1)
        self.zones = {name: f"{settings.region}-az{number}" for number, name in names}
        self._mountpoint = mountpoint
        here = LocalMachines(
            socket.gethostname(), self.catalog, self.ids, mountpoint, sockets, libvirt
        )
        self.hosts = AllMachines(cluster, here)
        self.images = Images(cluster.router, self.find_snapshot)
        self.pending = PendingSnapshots(cluster, self.ids)
        self.turns = WriterTurns(cluster, self.pending)
        self.pulls = Pulls(cluster, self.pending)

    def zone(self, name: str | None, ident: str | None) -> str | None:
        """Return the zone with this name or id. Raises ApiError: there is none."""
        for zone, zone_id in self.zones.items():
            if zone == name or (not name and zone_id == ident):
                return zone
        if name or ident:
            raise invalid(f"Invalid availability zone: [{name or ident}]")
        return None

    # -- VDIs ---------------------------------------------------------------------------------

    async def volumes(self) -> list[EbsVolume]:
        """Return all VDIs except those of pending snapshots."""
        holders, attached = await users(self.catalog), await self._attached()
        return [
            _volume(vdi, holders, attached)
            for vdi in await vdis.list_all(self.client)
            if PENDING not in vdi.record.attributes
        ]

    async def find_volume(self, item: int) -> EbsVolume | None:
        """Return a VDI by its number; None: there is none, or it is deleted."""
        try:
            vdi = await vdis.get(self.client, item)
        except VdiNotFoundError:
            return None
        return None if PENDING in vdi.record.attributes else await self.as_volume(vdi)

    async def as_volume(self, vdi: VdiInfo) -> EbsVolume:
        """Return a VDI with its user and its attachments."""
        return _volume(vdi, await users(self.catalog), await self._attached())

    async def volume(self, ident: str) -> EbsVolume:
        """Return a VDI by its id. Raises ApiError: there is none."""
        found = await self.find_volume(self.ids.parse(ident, VOLUME))
        if found is None:
            raise no_volume(ident)
        return found

    async def is_let_go(self, vdi: int) -> bool:
        """Wait until no mount holds a VDI; return False on timeout."""
        return await wait_released(self.cluster, vdi, FREE_S)

    async def _attached(self) -> Mapping[int, Sequence[VolumeAttachment]]:
        """Return the attachments of each VDI."""
        found: defaultdict[int, list[VolumeAttachment]] = defaultdict(list)
        for ident, instance in (await self.hosts.instances()).items():
            for vdi, device in instance.disks.items():
                found[int(vdi)].append(VolumeAttachment(ident, device, float(instance.since[vdi])))
        return found

    async def snapshots(self) -> list[Snapshot]:
        """Return all snapshots."""
        return await self.catalog.snapshots.all()

    async def find_snapshot(self, item: int) -> Snapshot | None:
        """Return a snapshot by its number; None: there is none, or it is deleted."""
        return next((found for found in await self.snapshots() if found.record.id == item), None)

    async def snapshot(self, ident: str) -> Snapshot:
        """Return a snapshot by its id. Raises ApiError: there is none."""
        found = await self.find_snapshot(self.ids.parse(ident, SNAPSHOT))
        if found is None:
            raise no_snapshot(ident)
        return found

    async def changed(self, name: str) -> None:
        """Wait until a new file is visible in this host's mount, or a few seconds are over."""
        self.client.on_change()
        if self._mountpoint is not None:
            await wait_visible(self._mountpoint / name)


def _volume(
    vdi: VdiInfo, holders: Mapping[int, str], attached: Mapping[int, Sequence[VolumeAttachment]]
) -> EbsVolume:
    facts = facts_of(vdi.record.attributes, VolumeFacts) or VolumeFacts()
    return EbsVolume(vdi.name, vdi.record, facts, holders.get(vdi.id, ""), attached.get(vdi.id, ()))


def no_volume(ident: str) -> ApiError:
    """Return the error for an id that no volume has."""
    return ApiError("InvalidVolume.NotFound", f"The volume '{ident[:200]}' does not exist.")


def no_snapshot(ident: str) -> ApiError:
    """Return the error for an id that no snapshot has."""
    return ApiError("InvalidSnapshot.NotFound", f"The snapshot '{ident[:200]}' does not exist.")


def gib(size_bytes: int) -> int:
    """Return a size in GiB, rounded up."""
    return -(-size_bytes // GIB)


def tags_of(attributes: Mapping[str, str], default_name: str = "") -> list[dict[str, str]]:
    """Return the tags that attributes stand for.

    Args:
        default_name: the default for the `Name` tag.
    """
    tags = tags_among(attributes)
    if default_name:
        tags = {"Name": default_name, **tags}
    return [{"Key": key, "Value": tags[key]} for key in sorted(tags)]


def description(snapshot: Snapshot | SnapshotInfo) -> str:
    """Return a snapshot's description, or its file name if the API did not create it."""
    return description_or(snapshot.record, snapshot.file)


def description_or(record: SnapshotRecord, default: str) -> str:
    """Return the description in a snapshot's record, if the API created it."""
    facts = facts_of(record.attributes, SnapshotFacts)
    return default if facts is None else facts.description


def choose(
    resources: Collection[Mapping[str, Any]], key: str, wanted: Collection[str] | None
) -> tuple[list[Mapping[str, Any]], str | None]:
    """Return the resources with the wanted ids (default: all), and the first id not found."""
    if not wanted:
        return list(resources), None
    there = {resource[key]: resource for resource in resources}
    lacking = next((ident for ident in wanted if ident not in there), None)
    return [there[ident] for ident in dict.fromkeys(wanted) if ident in there], lacking


def volume_tags(volume: EbsVolume) -> list[dict[str, str]]:
    """Return a VDI's tags; `Name` defaults to its file name if the API did not create it."""
    default = "" if volume.facts.is_made_here else volume.name.removesuffix(".raw")
    return tags_of(volume.record.attributes, default)
