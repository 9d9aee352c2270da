"""A restore point: one backed-up snapshot."""

from __future__ import annotations

import json
import math
import re
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from functools import reduce
from operator import xor
from typing import Any, NamedTuple, Self

from sheepfs.admin.base.names import candidates
from sheepfs.admin.base.text import moment
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.core.ebs_ids import SNAPSHOT, Ids, is_id
from sheepfs.core.errors import MALFORMED, UsageError, VdiNotFoundError
from sheepfs.core.names import split_name
from sheepfs.metadata.vm_sets import VmSet
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import parse_period


class Recovery(NamedTuple):
    """A recovery of a cluster's metadata, which began a timeline."""

    id: str
    """That of the timeline."""
    known: int
    """The last id of a disk or snapshot that the recovered metadata had."""
    first: int
    """The ids of the timeline's own disks and snapshots are higher."""
    began: float
    is_of_member: bool
    """It took one member of etcd, while the others may have run on."""


Side = tuple[Recovery, ...]
"""The recoveries that a cluster has been through, oldest first."""


def _parse_side(rows: Any) -> Side | None:
    """Return None for invalid rows, so that the data stays usable without them."""
    try:
        return tuple(
            Recovery(str(name), int(known), int(first), float(began), bool(is_of_member))
            for name, known, first, began, is_of_member, *_ in rows
        )
    except MALFORMED:
        return None


@dataclass(frozen=True, slots=True)
class Point:
    """What a target knows of a backup. Sizes are bytes, times seconds since 1970."""

    id: str
    name: str
    """The disk's name, `vm1.raw`."""
    tag: str
    created: float
    """When the snapshot was taken."""
    size: int
    copies: int
    cluster: str
    """The id of the cluster that made it; `vdi` and `snapshot` are ids there."""
    vdi: int
    snapshot: int
    identity: str
    """Names the snapshot across clusters (`Access.identity`). It repeats after a rollback."""
    schedule: str = ""
    settings: DiskSettings = field(default_factory=DiskSettings)
    allocated: int = 0
    stored: int = 0
    """What this backup added to the target."""
    versions: Mapping[str, int] = field(default_factory=dict, hash=False, repr=False)
    """A version vector: for each `cluster/vdi` that this disk has been, its last snapshot."""
    pages: Mapping[int, str] = field(default_factory=dict, hash=False, repr=False)
    """For each page of its index, the backup that stored it."""
    digests: Mapping[int, int] | None = field(default=None, hash=False, repr=False)
    """Of each page of its source that has data. Earlier versions stored none."""
    born: float = 0.0
    """When the disk was created, which tells disks with one id apart; 0: unknown."""
    is_latest: bool = False
    """The disk had no later snapshot when the backup began."""
    continues: str = ""
    """The `disk` whose place this one took, by a restore under its name; empty if there is none."""
    vm_set: VmSet | None = field(default=None, compare=False, repr=False)
    """Its VM and its sibling disks. Releases up to 0.5 recorded none."""
    side: Side | None = field(default=None, compare=False, repr=False)
    """Of its cluster, when the snapshot was taken. Releases up to 0.6 recorded none."""
    has_unknown_set: bool = field(default=False, compare=False, repr=False)
    """Its manifest records a set that this version cannot read. This is not stored."""

    @property
    def disk(self) -> str:
        """`cluster/vdi`, which names its disk across clusters and renames."""
        return f"{self.cluster}/{self.vdi}"

    @property
    def took_over(self) -> str:
        """`continues` if that is a disk of another cluster, as after a failover; else empty."""
        return "" if self.continues.startswith(f"{self.cluster}/") else self.continues

    @property
    def digest(self) -> str:
        """That of the whole disk; empty if it is unknown."""
        return "" if self.digests is None else f"{reduce(xor, self.digests.values(), 0):016x}"

    def __str__(self) -> str:
        return f"{self.name}@{self.tag}"

    def follows(self, identity: str) -> bool:
        """Return whether this is that snapshot, or a later state of the same disk."""
        return includes(self.versions, identity)

    def encode(self) -> bytes:
        """Return it as it is stored."""
        content = asdict(self)
        del content["vm_set"], content["has_unknown_set"]
        if self.side is None:
            del content["side"]
        if self.vm_set:
            content["vm_set"] = self.vm_set.encode()
        return json.dumps(content).encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Parse authenticated bytes. Fields of a newer version are skipped."""
        raw = json.loads(data)
        raw["settings"] = DiskSettings.parse(raw["settings"])
        raw["pages"] = {int(number): sys.intern(backup) for number, backup in raw["pages"].items()}
        vm_set = VmSet.decode(raw.get("vm_set", ""))
        raw["has_unknown_set"] = bool(raw.get("vm_set")) and vm_set is None
        raw["vm_set"], raw["side"] = vm_set, _parse_side(raw.get("side"))
        if raw.get("digests"):
            raw["digests"] = {int(number): digest for number, digest in raw["digests"].items()}
        return cls(**{each.name: raw[each.name] for each in fields(cls) if each.name in raw})


def versions_of(identities: Iterable[str], known: Mapping[str, int]) -> dict[str, int]:
    """Return a version vector that includes `known` and these snapshots."""
    versions = dict(known)
    for identity in identities:
        disk, _, snapshot = identity.rpartition("/")
        versions[disk] = max(int(snapshot), versions.get(disk, 0))
    return versions


def includes(versions: Mapping[str, int], identity: str) -> bool:
    """Return whether a version vector has reached a snapshot."""
    disk, _, snapshot = identity.rpartition("/")
    return versions.get(disk, 0) >= int(snapshot)


def by_disk(points: Iterable[Point]) -> list[list[Point]]:
    """Group points by the disk and cluster that they came from, keeping their order."""
    points, groups = list(points), defaultdict(list)
    # A point without `born` is of the same disk as the one before it, or else the next.
    born = {(point.cluster, point.vdi): point.born for point in points[::-1] if point.born}
    for point in points:
        disk = point.cluster, point.vdi
        born[disk] = point.born or born.get(disk, 0.0)
        groups[disk, born[disk]].append(point)
    return list(groups.values())


def oldest_first(points: Iterable[Point]) -> list[Point]:
    """Sort by id, but a late backup of an old snapshot goes before the disk's newer ones."""
    ordered: dict[str, Point] = {}
    for group in by_disk(sorted(points, key=lambda point: point.id)):
        by_age: list[Point] = []
        for point in group:
            at = len(by_age)
            while at and _is_older(point, by_age[at - 1]):
                at -= 1
            by_age.insert(at, point)
        ordered.update(zip((point.id for point in group), by_age, strict=True))
    return [ordered[place] for place in sorted(ordered)]


def _is_older(point: Point, other: Point) -> bool:
    """Ids go back with a cluster, and clocks by themselves: neither is believed alone."""
    is_lower = point.snapshot < other.snapshot and point.created <= other.created
    return is_lower and not point.is_latest


def newest(points: Sequence[Point]) -> dict[str, Point]:
    """Return each disk's newest point, by the disk's last name; `points` are oldest first."""
    last = {group[-1].id for group in by_disk(points)}
    return {point.name: point for point in points if point.id in last}


def disk_name(points: Sequence[Point], text: str) -> str:
    """Return a backed-up disk's name for one as people type it. Raises VdiNotFoundError."""
    known = {point.name for point in points}
    for name in candidates(text):
        if name in known:
            return name
    raise VdiNotFoundError(f"there is no backup of {text!r}: sheepctl backup list shows all")


def listed_times(points: Sequence[Point]) -> dict[str, str]:
    """Return each point's time by its id, so exactly that `choose_at` finds that point by it."""
    taken = {(point.name, point.created) for point in points}
    sharing = Counter((name, created // 1) for name, created in taken)
    times = {}
    for point in points:
        second, rest = divmod(point.created, 1)
        fraction = f"{rest:.9f}"[1:8] if sharing[point.name, second] > 1 else ""
        times[point.id] = moment(point.created, f"%Y-%m-%d %H:%M:%S{fraction}")
    return times


def choose_at(points: Sequence[Point], texts: Sequence[str], at: str) -> list[Point]:
    """Like `choose`, for a time as it is printed or typed: `18:30` includes 18:30:59.

    Raises:
        UsageError: this is no time, or a future one that no point has.
    """
    start, end = parse_period(at, "--at")
    # A printed microsecond may have been rounded either way, and a float holds it only roughly.
    end = max(end, start + 2e-6)
    meant = [point for point in points if start - 1e-6 <= point.created < end]
    if re.fullmatch(r"\d{4}-\d\d-\d\d-\d{6}", stamp := at.strip()):
        # The time in a tag is before the snapshot's, and may be in another zone.
        meant = [point for point in points if stamp in point.tag] or meant
    if start > time.time() and not meant:
        raise UsageError(f"--at {stamp!r}: this is in the future")
    ids = {point.id for point in meant}
    # Those go last: after a clock was set back, a newer point has an earlier time.
    early = [point for point in points if point.created < end and point.id not in ids] + meant
    when = f" from {moment(math.nextafter(end, 0))} or before"
    chosen = _choose(points, early, texts, when)
    counts = Counter(name for name, _ in {(point.name, point.created) for point in meant})
    for point in chosen:
        if point.id in ids and counts[point.name] > 1:
            taken = moment(point.created, "%Y-%m-%d %H:%M:%S")
            note(f"--at {stamp} means up to its end: taking {point} of {taken}")
    return chosen


def choose(points: Sequence[Point], texts: Sequence[str], until: float | None) -> list[Point]:
    """Return the newest point as of a time for each `vm1`, `vm1@tag` or id; without any, of all.

    Raises:
        VdiNotFoundError: there is none.
    """
    early = [point for point in points if until is None or point.created <= until]
    when = "" if until is None else f" from {moment(until)} or before"
    return _choose(points, early, texts, when)


def _choose(
    points: Sequence[Point], early: Sequence[Point], texts: Sequence[str], when: str
) -> list[Point]:
    chosen = []
    for text in texts:
        fitting = [point for point in early if point.id == text]
        if is_id(text, SNAPSHOT):
            fitting = [one for one in early if Ids(one.cluster).snapshot(one.snapshot) == text]
        if not fitting:
            name, tag = split_name(text)
            name = disk_name(points, name)
            fitting = [point for point in early if point.name == name and tag in ("", point.tag)]
        if not fitting:
            raise VdiNotFoundError(f"there is no backup of {text!r}{when}")
        chosen.append(fitting[-1])
    if not early:
        raise VdiNotFoundError(f"there is no backup{when}")
    chosen = chosen or list(newest(early).values())
    by_name = {point.name: point for point in chosen if point.id not in texts}
    for other in (group[-1] for group in by_disk(early)):
        point = by_name.get(other.name, other)
        if point.cluster != other.cluster and not point.follows(other.identity):
            note(f"another cluster's {other.name} is point {other.id}; taking {point.id}")
    return chosen
