"""What the operations on disks, snapshots and the trash return.

Sizes are in bytes, times in seconds since 1970. A field called `record` is the stored form, for
the project's own front ends: it is not public.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Self

from sheepfs.core.image_header import ImageHeader
from sheepfs.core.names import user_attributes
from sheepfs.core.pools import ANY
from sheepfs.core.records import OpenerRecord, SnapshotRecord, TrashRecord, VdiRecord
from sheepfs.metadata.snapshot_records import Snapshot


@dataclass(frozen=True, slots=True)
class VdiInfo:
    """A disk as it was read."""

    name: str
    id: int
    """Never changes, and is never given out again."""
    size: int
    allocated: int
    """Bytes of data in each copy; up to a minute old while the disk is written."""
    copies: int
    mode: int
    uid: int
    gid: int
    created: float
    modified: float
    iops: int
    """The limit; 0: none."""
    bandwidth: int
    """The limit in bytes per second; 0: none."""
    attributes: Mapping[str, str] = field(hash=False)
    held_by: str | None
    """`host:pid:mountpoint` of its writer."""
    record: VdiRecord = field(repr=False, compare=False)

    @property
    def device_class(self) -> str:
        """The class of the drives that take its writes: `ssd`, `hdd` or `any`."""
        return self.record.device_class or ANY

    @property
    def is_moving(self) -> bool:
        """Whether a change of its class or copies has not finished."""
        return self.record.changes_pool

    @property
    def is_flattening(self) -> bool:
        """Whether flattening has begun, and not finished."""
        return self.record.is_flattening

    @classmethod
    def of(cls, name: str, record: VdiRecord, holder: str = "") -> Self:
        """Describe a stored record."""
        return cls(
            name, record.id, record.size, record.allocated, record.copies, record.mode, record.uid,
            record.gid, record.created, record.modified, record.iops, record.bandwidth,
            user_attributes(record.attributes), holder or None, record,
        )  # fmt: skip


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A snapshot as it was read."""

    name: str
    """Its file in the mount: `vm1@daily.raw`."""
    id: int
    tag: str
    vdi_name: str
    vdi_id: int
    vdi_deleted: bool
    size: int
    allocated: int
    copies: int
    created: float
    protected: bool
    locked_until: float
    """It cannot be deleted before then; 0: no such lock."""
    attributes: Mapping[str, str] = field(hash=False)
    record: SnapshotRecord = field(repr=False, compare=False)
    exclusive: int | None = field(default=None, kw_only=True, compare=False)
    """Bytes of each copy that deleting it alone would free; None if that was not measured."""

    @property
    def device_class(self) -> str:
        """The class that its disk had when it was taken: `ssd`, `hdd` or `any`."""
        return self.record.device_class or ANY

    @property
    def file(self) -> str:
        """The same as `name`."""
        return self.name

    @classmethod
    def of(cls, found: Snapshot, vdi_deleted: bool = False) -> Self:
        """Describe a stored record."""
        record = found.record
        return cls(
            found.file, record.id, found.tag, found.vdi_name, record.vdi, vdi_deleted, record.size,
            record.allocated, record.copies, record.created, record.protected, record.locked_until,
            user_attributes(record.attributes), record,
        )  # fmt: skip


@dataclass(frozen=True, slots=True)
class SpaceUsed:
    """The data of a disk, in each copy."""

    allocated: int
    exclusive: int
    """What its deletion would give back."""
    shared: int
    """With snapshots and clones."""


@dataclass(frozen=True, slots=True)
class VdiDetails:
    """A disk, with what takes more requests to find out."""

    vdi: VdiInfo
    snapshots: tuple[str, ...]
    """Their tags."""
    openers: tuple[OpenerRecord, ...]
    """The mounts that have it open for writing, or locked against writers."""
    last_holder: str
    """Its holder, also one whose lock has expired; empty if it was released."""
    space: SpaceUsed | None
    """None if the storage daemons cannot tell."""
    cold: VdiCold | None = None
    """None if the cluster has no cold pool."""
    image: ImageHeader | None = None
    """The header of the qcow2 or other image that it holds; None for a raw disk."""


@dataclass(frozen=True, slots=True)
class Deleted:
    """A disk or snapshot that was deleted."""

    name: str
    id: int
    kept_snapshots: tuple[str, ...] = ()
    """The names of its snapshots that stay, and keep its name taken."""
    deleted_snapshots: tuple[str, ...] = ()
    in_use: bool = False
    """It was to be freed at once, but went to the trash, because a program has it open."""


@dataclass(frozen=True, slots=True)
class Unlocked:
    """The outcome of taking a disk from its holder."""

    name: str
    taken_from: str | None
    held_by: str | None = None
    """A holder that was spared, because it is not the one that was named."""


@dataclass(frozen=True, slots=True)
class TrashItem:
    """A deleted disk or snapshot that can be restored."""

    id: int
    name: str
    kind: str
    """`vdi` or `snapshot`."""
    size: int | None
    """None if a newer version wrote its record."""
    allocated: int | None
    deleted: float
    until: float | None
    """When it goes for good; None while it is in use."""
    in_use: bool
    record: TrashRecord = field(repr=False, compare=False)
    rollback_of: int | None = None
    """The id of the disk that held this before a rollback; restoring it undoes that."""


@dataclass(frozen=True, slots=True)
class RolledBack:
    """A disk after a rollback."""

    vdi: VdiInfo
    trash_id: int | None
    """The item in the trash that has what the disk held before."""


@dataclass(frozen=True, slots=True)
class Protection:
    """How many more failures data survives. Both are -1 if some of it cannot be read now."""

    zones: int
    """Any so many zones; a zone is a host, unless daemons were given others."""
    nodes: int
    """Or any so many nodes (disks)."""

    def __str__(self) -> str:
        if self.nodes <= 0:
            return "no further loss" if self.nodes == 0 else "nothing: some of it is out of reach"
        hosts = f"{self.zones} host{'s' * (self.zones != 1)}"
        disks = f"{self.nodes} disk{'s' * (self.nodes != 1)}"
        if not self.zones:
            return f"{disks}, but no host"
        return hosts if self.nodes == self.zones else f"{hosts} or {disks}"


@dataclass(frozen=True, slots=True)
class VdiColdPolicy:
    """What becomes of the data that a disk has written, that of its snapshots included."""

    pool: str | None
    """The name of a cold pool; None: nothing is packed."""
    after_s: float | None
    """How long data must be unchanged before it is packed."""
    is_default: bool
    """The disk has no policy of its own."""


@dataclass(frozen=True, slots=True)
class ColdSpace:
    """The data that a disk reads, inherited data included."""

    hot: int
    """Replicated, in each copy."""
    cold: int
    """In packs, before compression."""
    inherited: int
    """The part of `cold` that follows the policy of another disk."""
    stored: int
    """What both take on all nodes together."""
    saved: int
    """Against keeping all of it replicated; negative if packs take more."""
    survives: Protection | None
    """That of its weakest part; None if it has no data."""


@dataclass(frozen=True, slots=True)
class VdiCold:
    """A disk's policy for cold data, and what it has come to."""

    policy: VdiColdPolicy
    space: ColdSpace | None
    """None if the storage daemons cannot tell."""
