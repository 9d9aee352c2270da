"""The metadata model: the records that a cluster keeps in etcd (their keys are in keys.py).

Always holds:
- About 1 KB for each VDI; never a record for each object.
- Ids (node, VDI, layer) come from counters that only grow.
Source: docs/internals/etcd.md lists every key with its fields.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import copies_of, pool_of_layer
from sheepfs.core.names import DEFAULT_COPIES, STAND_IN
from sheepfs.core.outliers import SLOW_S
from sheepfs.core.pools import class_of_pool, make_pool
from sheepfs.core.record_format import FORMAT as FORMAT
from sheepfs.core.record_format import LATER as LATER
from sheepfs.core.record_format import Record as Record
from sheepfs.core.security_records import IdentityRecord as IdentityRecord
from sheepfs.core.security_records import Rotation as Rotation
from sheepfs.core.security_records import SecurityRecord as SecurityRecord
from sheepfs.core.snapshot_lock import LATEST, SnapshotLock


@dataclass(frozen=True, slots=True)
class ClusterConfig(Record):
    """`config`: what is fixed when the first node makes the cluster."""

    cluster: str
    """Unique id of the cluster (32 hex digits)."""
    pg_count: int = 256
    """Placement groups of each pool."""
    created: float = 0.0


@dataclass(frozen=True, slots=True)
class NodeRecord(Record):
    """`nodes/<id>`: a node; the id is never reused. `places/<id>` adds where its data is."""

    id: int
    uuid: str
    """Written to the data directory too: the two must agree."""
    created: float = 0.0
    host: str = field(default="", metadata=LATER)
    directory: str = field(default="", metadata=LATER)
    mount_point: str = field(default="", metadata=LATER)
    unit: str = field(default="", metadata=LATER)
    device: str = field(default="", metadata=LATER)
    model: str = field(default="", metadata=LATER)
    serial: str = field(default="", metadata=LATER)
    encryption: str = field(default="", metadata=LATER)
    """The UUID of its LUKS2 header in hex, `none` or `other`. Older versions leave it empty."""


@dataclass(frozen=True, slots=True)
class AliveRecord(Record):
    """`alive/<id>`, leased: a running daemon."""

    id: int
    incarnation: int
    address: str
    zone: str
    weight: float
    device_class: str = field(default="", metadata=LATER)
    """Empty, from an older version, counts as `ssd`."""
    features: str = field(default="", metadata=LATER)
    """The daemon's protocol level, as sheepfs.core.features spells it."""
    is_behind: bool = field(default=False, metadata=LATER)
    """Its data directory has less than it acknowledged (sheepfs.core.outage)."""
    is_weight_set: bool = field(default=False, metadata=LATER)
    """The weight is from the daemon's --weight, not from the size of its drive."""


MAX_WEIGHT = 1e9
BY_CAPACITY = -1.0
"""A wish's weight: what the node announces, by default the size of its disk in GiB."""


@dataclass(frozen=True, slots=True)
class NodeWish(Record):
    """`wishes/<id>`: what operators want of a node, whether it runs or not; optional."""

    id: int
    draining: bool = False
    """Its data is to move to others."""
    removed: bool = False
    """It leaves the cluster for good, as soon as no placement group needs it."""
    weight: float = BY_CAPACITY
    maintenance_s: float = field(default=0.0, metadata=LATER)
    """The node is not given up until it has been down for this long, ..."""
    maintenance_of: int = field(default=0, metadata=LATER)
    """... provided that this incarnation was its last: a restart ends the maintenance."""
    device_class: str = field(default="", metadata=LATER)
    """Empty: what the node announces."""
    failure: str = field(default="", metadata=LATER)
    """Written by the node itself: the drive's error that ended its incarnation `failure_of`."""
    failure_of: int = field(default=0, metadata=LATER)

    @property
    def has_weight(self) -> bool:
        """Whether operators have set its weight; an invalid one counts as not set."""
        return 0 <= self.weight < MAX_WEIGHT

    @property
    def leaves(self) -> bool:
        """Whether it is to be given no data."""
        return self.draining or self.removed

    def may_be_down_s(self, incarnation: int) -> float:
        """Return for how long the node is expected to be away after this run of it, in seconds."""
        return self.maintenance_s if self.maintenance_of == incarnation else 0.0

    def drive_failure(self, incarnation: int) -> str:
        """Return the drive's error that ended this run of the node; empty if none did."""
        return self.failure if self.failure_of == incarnation else ""


@dataclass(frozen=True, slots=True)
class Patience(Record):
    """`settings/patience`: tolerance for flapping and sick nodes."""

    returns: int = 3
    """This many returns in a row are admitted without delay."""
    longest_s: float = 300.0
    """Maximum delay before a node is admitted again; 0: never delay."""
    slow_s: float = field(default=SLOW_S, metadata=LATER)
    """How much slower than its peers a node may be (sheepfs.core.outliers); 0: sick nodes are only
    reported, never taken out."""


@dataclass(frozen=True, slots=True)
class ClassesRecord(Record):
    """`settings/classes`: where replicated data goes."""

    hot: str = ""
    """The device class of the disks that have none of their own; empty: any."""


@dataclass(frozen=True, slots=True)
class DisksRecord(Record):
    """`settings/disks`: what new disks get unless their creator says otherwise."""

    copies: int = DEFAULT_COPIES


@dataclass(frozen=True, slots=True)
class DiskPatience(Record):
    """`settings/disk-patience`: tolerance for disks that hang."""

    limit_s: float = 5.0
    """A node whose disk makes no progress on pending work for this long leaves the cluster until
    the disk resumes."""


@dataclass(frozen=True, slots=True)
class AcceptedLoss(Record):
    """`accepted-loss`: the operator's word that the nodes which hold some groups won't come back.

    It applies to a group only if the group is unchanged and none of those nodes has returned. The
    leader acts upon it at most once, and removes it.
    """

    epoch: int
    """Epoch of the map on which the operator decided."""
    groups: dict[str, str]
    """`pool-pg` -> `node:incarnation`, whose copy of the group becomes authoritative."""

    @classmethod
    def of(cls, epoch: int, chosen: Mapping[tuple[int, int], tuple[int, int]]) -> AcceptedLoss:
        """Make the record of (pool, pg) -> (node, incarnation)."""
        groups = {f"{pool}-{pg}": f"{n}:{run}" for (pool, pg), (n, run) in chosen.items()}
        return cls(epoch, groups)

    def checked(self) -> AcceptedLoss:
        """Return the record if `chosen` can be read. Raises ProtocolError."""
        self.chosen()
        return self

    def chosen(self) -> dict[tuple[int, int], tuple[int, int]]:
        """Return (pool, pg) -> (node, incarnation). Raises ProtocolError."""
        try:
            return {
                (int(pool), int(pg)): (int(node), int(run))
                for group, member in self.groups.items()
                for pool, pg in [group.split("-")]
                for node, run in [member.split(":")]
            }
        except ValueError as error:
            raise ProtocolError(f"not an AcceptedLoss: {error}") from error


@dataclass(frozen=True, slots=True)
class LeaderRecord(Record):
    """`leader`, leased: the daemon that writes the cluster map."""

    node: int
    incarnation: int
    address: str


@dataclass(frozen=True, slots=True)
class VdiRecord(Record):
    """`vdis/<name>`: a VDI. Sizes in bytes, times in seconds since 1970 (for people only)."""

    id: int
    size: int
    copies: int
    layer: int
    """The open layer: it takes writes."""
    map: int
    """The layer id under which the VDI's map objects are stored."""
    family: int
    """The first layer of this VDI's oldest ancestor. VDIs of one family may share data."""
    next: int = 0
    """A second open layer, during a snapshot or a move. It is the one that stays open."""
    parent: int = 0
    """Id of the snapshot that was last taken, rolled back to or cloned from; 0: none."""
    generation: int = 0
    """Grows with each attach: high bits of the versions that the holder gives out."""
    clean: bool = True
    """False while attached. If the next holder finds it False, replicas may differ (I2)."""
    mode: int = 0o600
    """A disk holds secrets: others read it only if its owner says so."""
    uid: int = 0
    gid: int = 0
    created: float = 0.0
    modified: float = 0.0
    changed: float = 0.0
    maps: int = 0
    """Bit i is set when map object i exists: missing is never zeros (I3)."""
    allocated: int = 0
    """Bytes of data. A holder reports this and `modified` apart (sheepfs.metadata.activity)."""
    attributes: dict[str, str] = field(default_factory=dict)
    """User attributes (`user.*` extended attributes, without the prefix)."""
    iops: int = field(default=0, metadata=LATER)
    """Maximum reads and writes per second; 0: unlimited."""
    bandwidth: int = field(default=0, metadata=LATER)
    """Maximum bytes per second; 0: unlimited."""
    reserved_generation: int = field(default=0, metadata=LATER)
    """A holder's versions may have carried into generations up to this one."""
    is_moving: bool = field(default=False, metadata=LATER)
    """A move to `target_pool` has begun and not finished, so some data may be elsewhere."""
    touched_after: float = field(default=0.0, metadata=LATER)
    """A user has set `modified` after the holder's change of this time; later changes count."""
    reserved_size: int = field(default=0, metadata=LATER)
    """Quotas allow its holder to grow it to this size (sheepfs.volume.quota_reservation)."""
    doubt: str = field(default="", metadata=LATER)
    """Why it may show former contents after a restore of metadata (sheepfs.admin.repair.doubts)."""
    doubt_maps: str = field(default="", metadata=LATER)
    """The maps that may have its newest data, in hexadecimal and separated by spaces."""
    decided_in: int = field(default=0, metadata=LATER)
    """The epoch of the last restore in which somebody chose its contents."""
    found_in: int = field(default=0, metadata=LATER)
    """The epoch of the restore whose adoption made this record."""
    is_flattening: bool = field(default=False, metadata=LATER)
    """It is to get its own copy of all that it shares with its origin."""
    postponed_pool: int = field(default=0, metadata=LATER)
    """The target of a move that waits for room, while new writes go to the former pool again."""
    move_problem: str = field(default="", metadata=LATER)
    """Why the last attempt at its move has failed."""

    @property
    def charged_size(self) -> int:
        """The size with which it counts towards a quota."""
        return 0 if STAND_IN in self.attributes else max(self.size, self.reserved_size)

    def without_exemption(self) -> VdiRecord:
        """Return the record of a VDI that a user takes, so that quotas count it in any case."""
        kept = {name: text for name, text in self.attributes.items() if name != STAND_IN}
        return replace(self, attributes=kept)

    @property
    def device_class(self) -> str:
        """The class of the drives that take its writes; empty: it has chosen none."""
        return class_of_pool(pool_of_layer(self.next or self.layer))

    @property
    def pool(self) -> int:
        """The pool of its new layers."""
        return make_pool(self.copies, self.device_class)

    @property
    def target_pool(self) -> int:
        """The pool in which all its data is wanted."""
        # A holder of release 0.5 ends a move without clearing `postponed_pool`.
        return self.postponed_pool if self.is_moving and self.postponed_pool else self.pool

    @property
    def changes_pool(self) -> bool:
        """Whether a change of class or copies is unfinished."""
        # Up to release 0.5, a change of copies set no mark. But the map was the last to get them.
        return self.is_moving or copies_of(self.map) < self.copies

    @property
    def has_move(self) -> bool:
        """Whether its holder has data to copy (sheepfs.cluster.rewriting)."""
        return self.changes_pool or self.is_flattening

    @property
    def last_generation(self) -> int:
        """The highest that any version of the VDI's objects may have."""
        return max(self.generation, self.reserved_generation)


@dataclass(frozen=True, slots=True)
class SnapshotRecord(Record):
    """`snapshots/<vdi id>/<tag>`: a VDI at one moment. Its id comes from the VDIs' counter."""

    id: int
    vdi: int
    size: int
    copies: int
    map: int
    family: int
    maps: int = 0
    parent: int = 0
    """The snapshot before it, in the VDI that it was made of."""
    allocated: int = 0
    created: float = 0.0
    protected: bool = False
    """Not to be deleted."""
    locked_since: float = field(default=0.0, metadata=LATER)
    locked_until: float = field(default=0.0, metadata=LATER)
    lock_final_from: float = field(default=0.0, metadata=LATER)
    mode: int = 0o400
    uid: int = 0
    gid: int = 0
    attributes: dict[str, str] = field(default_factory=dict)
    device_class: str = field(default="", metadata=LATER)
    is_moving: bool = field(default=False, metadata=LATER)
    """Both as the VDI had them. A clone or a rollback takes them over."""
    is_inherited: bool = field(default=False, metadata=LATER)
    """It was taken of an earlier file, which `vdi` has replaced under its name."""
    target_pool: int = field(default=0, metadata=LATER)
    """Where the VDI was moving; 0: nowhere. A clone or a rollback goes on with that move."""

    @property
    def postponed_pool(self) -> int:
        """The `VdiRecord.postponed_pool` of a VDI that begins as this snapshot."""
        return 0 if self.target_pool == self.pool else self.target_pool

    @property
    def pool(self) -> int:
        """The pool that took the VDI's writes."""
        return make_pool(self.copies, self.device_class)

    def __post_init__(self) -> None:
        # Earlier versions stored any end, even infinity, which no date and no JSON can express.
        if self.locked_until > LATEST:
            object.__setattr__(self, "locked_until", LATEST)

    @property
    def lock(self) -> SnapshotLock:
        """Its time-limited lock against deletion."""
        return SnapshotLock(self.locked_since, self.locked_until, self.lock_final_from)

    def restricted(
        self, mode: int | None, uid: int | None, gid: int | None, *, by_root: bool = False
    ) -> SnapshotRecord:
        """Return the record after its VDI got this mode, owner and group; None: unchanged.

        It gains no permission: a disk that was cleaned for others may have had secrets before.
        Only root passes it to a new owner or group, and only if it was taken of this VDI.
        """
        mode = self.mode if mode is None else self.mode & mode
        uid, gid = self.uid if uid is None else uid, self.gid if gid is None else gid
        if by_root and not self.is_inherited:
            return replace(self, mode=mode, uid=uid, gid=gid)
        if gid != self.gid:
            mode &= ~0o070 | (mode & 0o007) << 3  # Its group keeps what everybody may do.
        if self.uid in (uid, 0):
            return replace(self, mode=mode)
        if self.is_inherited:
            return replace(self, mode=mode & ~0o700)
        return replace(self, mode=mode, uid=0)  # An owner could undo any change of the mode.


class Purpose(StrEnum):
    """Why a VDI is attached (sheepfs.metadata.claims)."""

    USE = "use"
    """A program writes to it, or an operator says --force."""
    WORK = "work"
    """A change of the VDI as a whole: a snapshot, another size, a deletion. Held for a moment."""
    RESYNC = "level"  # Its name in etcd, which older versions know.
    """Resync after a dead holder; yields to anybody who wants the VDI."""


@dataclass(frozen=True, slots=True)
class LockRecord(Record):
    """`locks/<vdi id>`, leased: the mount that holds a VDI."""

    vdi: int
    generation: int
    owner: str
    """`host:pid:mountpoint` for messages."""
    token: int = 0
    """Fencing token; 0 until the lock is restored, meaning the revision that created it."""
    purpose: str = field(default=Purpose.USE, metadata=LATER)


@dataclass(frozen=True, slots=True)
class HolderRecord(Record):
    """`holders/<vdi id>`: a VDI's last holder, lock or not, unless it detached cleanly."""

    generation: int
    """The record is valid only if the VDI has this generation: older versions do not write it."""
    owner: str
    client: str = ""
    """The mount's id at the storage nodes; empty after an unclean detach."""
    resumes: bool = field(default=False, metadata=LATER)
    """Programs write to the VDI, and outlive the mount's process: its next one goes on."""
    features: str = field(default="", metadata=LATER)
    """The mount's protocol level, as sheepfs.core.features spells it."""
    shared: int = field(default=0, metadata=LATER)
    """The revision in which its last finished sharing began. Losing it only costs reclaim reads."""
    since: int = field(default=0, metadata=LATER)
    """This record's revision before its first change: the holder's token follows from it."""
    is_abandoned: bool = field(default=False, metadata=LATER)
    """Its host has mounted anew, so no program waits for it. Only the cluster's health cares."""


@dataclass(frozen=True, slots=True)
class OpenerRecord(Record):
    """`holders/<vdi id>/<owner>`, leased: programs of a mount use a VDI, held or not.

    With neither flag, its key is `reserved/readers/<id>/<owner>`, and the id may be a snapshot's.
    """

    owner: str
    writable: bool = False
    denies_writers: bool = False
    """A reader has locked it against writers, as QEMU does with a backing file."""


@dataclass(frozen=True, slots=True)
class FencingRecord(Record):
    """`fencing`: starting values of tokens and generations; exists only after a recovery."""

    base: int = 0
    """Added to etcd's revision, which makes a token: a new etcd counts from 1 again."""
    generation: int = 0
    """The minimum generation of any attach."""
    timeline: str = field(default="", metadata=LATER)
    """The id of this etcd's timeline, as in the cluster map."""
    parent: str = field(default="", metadata=LATER)
    """The timeline from which the recovery took the metadata."""
    parent_position: int = field(default=0, metadata=LATER)
    """The token of the last revision in that metadata."""

    def token(self, revision: int) -> int:
        """Return the fencing token of a transaction that etcd did at `revision`."""
        return self.base + revision

    def generation_after(self, last: int) -> int:
        """Return the generation of the attach after one of generation `last`."""
        return max(last + 1, self.generation)


@dataclass(frozen=True, slots=True)
class ImportRecord(Record):
    """`importing`: an import is under way, or ended half-way; there is no `config` yet."""

    checksum: str
    """Of the file that is imported: only the same one completes it."""
    started: float = 0.0
    timeline: str = field(default="", metadata=LATER)
    """The id of the timeline that it begins, so that each attempt writes the same keys."""


@dataclass(frozen=True, slots=True)
class NameRecord(Record):
    """`vdi-names/<vdi id>`: changes in the same transaction as `vdis/<name>`."""

    name: str
    """As it is in the key of the VDI's record."""
    former: str = field(default="", metadata=LATER)
    """The name that the VDI had, if it was deleted while in use; its snapshots keep that name."""

    @property
    def shown(self) -> str:
        """What people know the VDI by."""
        return self.former or self.name


UNLIMITED = -1
"""In place of a quota's limit, since 0 is a limit too."""


@dataclass(frozen=True, slots=True)
class EntryRecord(Record):
    """`entries/<name>`: a folder, or a symbolic link. Its id comes from the VDIs' counter."""

    id: int
    mode: int
    uid: int
    gid: int
    created: float = 0.0
    modified: float = 0.0
    """When a name was last added."""
    changed: float = 0.0
    target: str = ""
    """A symbolic link's target; empty: it is a folder."""
    attributes: dict[str, str] = field(default_factory=dict)
    device_class: str = field(default="", metadata=LATER)
    """The class of new disks in a folder: `ssd`, `hdd` or `any`. Empty: as in its parent."""
    max_size: int = field(default=UNLIMITED, metadata=LATER)
    """The quota on the summed size of the disks in a folder and below it, in bytes."""
    max_snapshots: int = field(default=UNLIMITED, metadata=LATER)
    """The quota on the number of their snapshots."""

    @property
    def has_quota(self) -> bool:
        """Whether it has either limit."""
        return (self.max_size, self.max_snapshots) != (UNLIMITED, UNLIMITED)


@dataclass(frozen=True, slots=True)
class MoveRecord(Record):
    """`moving`: the contents of a renamed folder are being moved in batches."""

    source: str
    target: str


@dataclass(frozen=True, slots=True)
class RetiredRecord(Record):
    """`retired/<name>`: the name stays with a deleted VDI that has snapshots."""

    vdi: int


@dataclass(frozen=True, slots=True)
class LayerRecord(Record):
    """`layers/<id>`: exists from a layer's creation until its last object is gone.

    Also what is in `building/<id>`, leased: a layer whose map is being made.
    """

    vdi: int
    family: int
    created: float = 0.0


@dataclass(frozen=True, slots=True)
class TrashRecord(Record):
    """`trash/<id>`: a deleted VDI or snapshot; all its data is kept until it is purged."""

    id: int
    name: str
    """The VDI's name, `vm1.raw`."""
    tag: str
    """The snapshot's tag; empty for a VDI."""
    family: int
    deleted: float
    until: float
    """`deleted` plus the retention period. Only the difference counts, not the wall clock."""
    record: str
    """The VdiRecord or SnapshotRecord as it was, JSON."""


@dataclass(frozen=True, slots=True)
class AgesRecord(Record):
    """`trash-ages`: how long leaders have seen what is in the trash, as of a minute ago."""

    seconds: dict[str, str] = field(default_factory=dict)
    """`<id>.<mod_revision>` -> seconds."""


@dataclass(frozen=True, slots=True)
class RecoveryRecord(Record):
    """`settings/recovery`: how daemons recover. Without the key, these defaults hold."""

    parallel: int = 4
    """Objects that a node copies at the same time."""
    bandwidth: int = 0
    """Bytes per second that a node copies at most; 0: as fast as clients' requests let it."""
    paused: bool = False
    """Nothing is copied but what clients write to, and groups that take no writes."""
    out_after_s: float = 600.0
    """A node down for longer is given up: its share is rebuilt elsewhere."""
    peer_wait_s: float = field(default=60.0, metadata=LATER)
    """After all members of a group were down, how long the first waits for the others."""

    def __post_init__(self) -> None:
        """Raise ValueError, with a message for users, if a setting is out of range."""
        if not 1 <= self.parallel <= 64:
            raise ValueError(f"{self.parallel} objects in parallel: use 1 to 64")
        if self.bandwidth and self.bandwidth < 1 << 20:
            raise ValueError("a bandwidth of less than 1 MiB/s: pause recovery instead")
        if not 1 <= self.out_after_s <= 1e9:
            raise ValueError("out-after: use a second or more")
        if not 1 <= self.peer_wait_s <= 1e9:
            raise ValueError("peer-wait: use a second or more")


@dataclass(frozen=True, slots=True)
class QuarantineRecord(Record):
    """`settings/quarantine`: what becomes of objects that a node had put aside."""

    keep_s: float = 3600.0
    """How long they stay at least; then they go as soon as the cluster can do without them."""

    def __post_init__(self) -> None:
        """Raise ValueError, with a message for users, if a setting is out of range."""
        if not 0 <= self.keep_s <= 1e9:
            raise ValueError("quarantine: use 0 seconds or more")


@dataclass(frozen=True, slots=True)
class RequestRecord(Record):
    """`requests/<vdi id>/<number>`, leased by the requester: to be done by the VDI's holder."""

    what: str
    """`snapshot`, `clone`, `freeze`, `resize`, `flatten` …: HolderOperations has them all."""
    arguments: dict[str, str] = field(default_factory=dict)
    done: int = 0
    """Progress of a long operation, in objects; updated periodically by the holder."""
    total: int = 0
    outcome: str = ""
    """Written by the holder: `done`, or `error: ` and the reason."""


SCRUB_RATE = 20 << 20
SCRUB_RATE_AS_LIMIT = SCRUB_RATE - 1
"""Stored when an operator asks for that very rate: 0.1.0 would refuse a field that says so."""


@dataclass(frozen=True, slots=True)
class ScrubRecord(Record):
    """`settings/scrub`: how storage daemons check what they have."""

    enabled: bool = True
    rate: int = SCRUB_RATE
    """Bytes per second that each node checks at most, unless `is_automatic`."""
    deep_days: float = 14.0
    """Days in which all bytes of every replica are read once."""
    light_days: float = 1.0
    """Days in which the replicas of every object are compared once."""

    @property
    def is_automatic(self) -> bool:
        """Whether nodes exceed the rate where the intervals need it."""
        return self.rate == SCRUB_RATE


@dataclass(frozen=True, slots=True)
class EventRecord(Record):
    """`events/<place>`: an event from a program's log."""

    number: int
    """Sequence number; its last digits are the event's place."""
    at: float
    """Seconds since 1970, by the clock of the host that reports it."""
    source: str
    """`node 3`, or the name of a mount: `host1:4711:/mnt/vdis`."""
    event: str
    """Its kind: `node`, `fenced`, `disk-failed` …"""
    level: str
    """`info`, `warning`, `error` or `critical`."""
    text: str
    details: dict[str, str] = field(default_factory=dict)
