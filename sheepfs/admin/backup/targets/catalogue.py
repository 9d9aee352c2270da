"""The catalogue of a target: which disks exist, under which names, and with which points.

Each run of a cluster stores one. A reader joins the newest catalogue of each cluster with one
listing, and then needs only the newest manifest of each disk.

Always holds, whatever a host with the key has added:
- The listing decides which points exist. A catalogue's word on which disk a point belongs to is
  checked against the name of the manifest, and every point that it leaves out is read.
- A catalogue names or deletes a disk only if it knows the disk's newest point.
- A run takes the names and deletions of its cluster's disks from etcd, so it undoes a forgery.
- A disk that has vanished in a rollback of the cluster is not reported as deleted (I4).
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import json
import re
import secrets
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from sheepfs.admin.backup.targets import obstacles, target_clock
from sheepfs.admin.backup.targets.index import backup_id
from sheepfs.admin.backup.targets.obstacles import Obstacle, Obstacles
from sheepfs.admin.backup.targets.points import Point, by_disk, oldest_first
from sheepfs.admin.backup.targets.repository import BACKUPS, ID, IN_FLIGHT, Listing, Repository
from sheepfs.admin.backup.targets.retention import CLOCK_SKEW_S
from sheepfs.admin.backup.targets.sets import Sets
from sheepfs.admin.backup.targets.sides import Verdict
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError, Listed, MissingError
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import vdis
from sheepfs.core.errors import MALFORMED, UsageError, VdiNotFoundError
from sheepfs.core.names import check_vdi_name
from sheepfs.core.records import FencingRecord
from sheepfs.runtime.feedback import note, progress
from sheepfs.runtime.tasks import for_each
from sheepfs.runtime.turns import Turn

FORMAT = 1
CATALOGUES = f"{BACKUPS}catalogue."
TOMBSTONES = f"{BACKUPS}deleted."
"""Followed by the id of a deleted disk's last point. The object's age dates the deletion."""
_NAME = re.compile(rf"{re.escape(CATALOGUES)}([0-9a-f]{{16}})\.{ID}")
_ROLLED_BACK = -1
_MANIFESTS_AT_ONCE = 64

_DiskId = tuple[str, int, float]
"""A point's `cluster`, `vdi` and `born`."""


class Entry(NamedTuple):
    """What a stored catalogue says of a disk."""

    cluster: str
    vdi: int
    born: float
    points: dict[str, int]
    """The id of each point, with the id of its snapshot."""
    name: str = ""
    """Empty unless the disk exists in the cluster that wrote the catalogue."""
    is_deleted: bool = False
    era: int = 0
    """The base of the cluster's tokens when the disk last existed; a restore of etcd changes it."""


class Disk(NamedTuple):
    """A disk of one cluster, as its points and the catalogues show it."""

    point: Point
    """Its newest point, with the name that the disk has now."""
    deleted_by: frozenset[str]
    """The clusters that report it deleted: its own, or one that had taken it over."""
    last: str
    """The highest id of its points. A late backup of an old snapshot is not its newest point."""


@dataclass(frozen=True, slots=True)
class Catalogue:
    """All disks of a target. One that another cluster has taken over is only in `disks`."""

    disks: Sequence[Disk]
    current: dict[str, Point]
    """The newest point of each disk that exists, by name. Of namesakes, the later one counts."""
    displaced: Sequence[Point]
    """The earlier namesakes."""
    deleted: Sequence[Disk]
    names: dict[str, str] = field(default_factory=dict)
    """Of all `disks`, by `Point.disk`."""

    @property
    def deleted_ids(self) -> set[str]:
        """The `Point.disk` of each disk that is reported deleted."""
        return {disk.point.disk for disk in self.disks if disk.deleted_by}

    @classmethod
    def of(cls, disks: Sequence[Disk]) -> Catalogue:
        """Sort out disks, which are in the order of their newest points."""
        last: list[Disk] = []
        continued: set[str] = set()
        for disk in reversed(disks):
            if disk.point.disk not in continued:
                last.append(disk)
            continued.add(disk.point.took_over)
        existing = [disk.point for disk in reversed(last) if not disk.deleted_by]
        current = {point.name: point for point in existing}
        displaced = [point for point in existing if current[point.name] is not point]
        deleted = [disk for disk in reversed(last) if disk.deleted_by]
        return cls(disks, current, displaced, deleted, {d.point.disk: d.point.name for d in disks})


_OF_LISTING: WeakKeyDictionary[Listing, Catalogue] = WeakKeyDictionary()


async def read(repository: Repository) -> Catalogue:
    """Return the disks of a target. Damaged manifests and catalogues get a note."""
    listing = await repository.recent_listing()
    if listing not in _OF_LISTING:
        index = await _Index.load(repository, listing)
        _OF_LISTING[listing] = Catalogue.of(await index.disks())
    return _OF_LISTING[listing]


async def read_with_sets(repository: Repository) -> tuple[Catalogue, Sets]:
    """Like `read`, with the newest sets, and the older ones of the VMs that need them."""
    found, sets, _ = await read_for_restore(repository)
    return found, sets


async def read_for_restore(repository: Repository) -> tuple[Catalogue, Sets, Obstacles]:
    """Like `read_with_sets`, and return what both leave out."""
    listing = await repository.recent_listing()
    index = await _Index.load(repository, listing)
    verdict = await index.judge_sides()
    found = _OF_LISTING[listing] = Catalogue.of(await index.disks())
    sets, points = await index.sets(found.deleted_ids), index.manifests()
    return found, sets, Obstacles(points, await index.unreadable(points), verdict)


async def obstacles_beside(repository: Repository, points: Sequence[Point]) -> Obstacles:
    """Return the obstacles of a target, after `Repository.read_points` has given these points."""
    listing, unreadable = repository.last_listing, []
    if listing and (repository.unreadable or listing.unfinished):
        index = await _Index.of_catalogues(repository, listing)
        await index.take_listed()
        unreadable = await index.unreadable(points)
    return Obstacles(points, unreadable, Verdict.of(points, repository.kept_sides))


async def disk_names(repository: Repository, listing: Listing) -> dict[str, str]:
    """Return the latest name of each listed point's disk, by the point's id."""
    index = await _BriefIndex.load(repository, listing)
    newest = [disk.point for disk in await index.disks()]
    names = {(point.cluster, point.vdi, point.born): point.name for point in newest}
    # Points of earlier versions have no `born`, so a disk's points may be in two groups.
    by_id = {(point.cluster, point.vdi): point.name for point in newest}
    found: dict[str, str] = {}
    for (cluster, vdi, born), points in index.points.items():
        if name := names.get((cluster, vdi, born)) or by_id.get((cluster, vdi)):
            found |= dict.fromkeys(points.keys() & listing.finished.keys(), name)
    return found


async def publish(client: Client, repository: Repository, given_up: Collection[str] = ()) -> None:
    """Store this cluster's catalogue. Only manifests that are new since the last one are read.

    Args:
        given_up: ids of other clusters' points whose disks were taken over, and then deleted here.
    """
    # The target first: a disk that has a point, and is missing in etcd afterwards, is gone.
    index = await _Index.load(repository, await repository.listing())
    cluster = client.session.config.cluster
    own = await _own_entries(client, index)
    content = {
        "format": FORMAT,
        "cluster": cluster,
        "disks": [each._asdict() for each in (*own, *_other_entries(index, cluster, given_up))],
    }
    stored = _by_arrival(index.listing)
    number = (_number(stored[-1]) + 1) % 10**8 if stored else 1
    prefix = f"{CATALOGUES}{repository.key.fingerprint(cluster)}."
    name = prefix + backup_id(number, secrets.token_bytes(4))
    await repository.put_sealed(name, json.dumps(content).encode())
    tombstones = {TOMBSTONES + max(each.points) for each in own if each.is_deleted}
    revived = {TOMBSTONES + max(each.points) for each in own if not each.is_deleted}
    listed = {each.name for each in index.listing.objects}
    if tombstones - listed and await target_clock.disagreement(client, repository, None):
        tombstones.clear()  # A date that is too early would shorten the life of the points.
    await for_each(lambda new: repository.put(new, b"\n"), tombstones - listed, IN_FLIGHT)
    # The previous catalogue stays, for a reader that has just listed it.
    own_stored = [each for each in stored if each.name.startswith(prefix)]
    old = {each.name for each in own_stored} - index.sources.keys()
    # Not if a wrong clock has dated it in the future, because it would hide all later ones.
    old.update(each.name for each in own_stored if each.modified > time.time() + CLOCK_SKEW_S)
    with suppress(DeniedError):  # Then a prune with other credentials deletes them.
        await repository.delete(sorted(old | (revived & listed)))


async def _own_entries(client: Client, index: _Index) -> list[Entry]:
    catalog, entries = client.catalog, []
    era = (await catalog.records.get(catalog.keys.fencing, FencingRecord) or FencingRecord()).base
    counter = await catalog.store.get(catalog.keys.counter("vdi"))
    existing = {record.id: (name, record.created) for name, record, _ in await catalog.vdis.all()}
    snapshots = [each.record for each in await catalog.snapshots.all()]
    # An inherited snapshot was backed up as another disk's, which is no sign of a reused id.
    owners = {each.id: each.vdi for each in snapshots if not each.is_inherited}
    owners |= {vdi: vdi for vdi in existing}

    def is_given_out_again(item: int, vdi: int) -> bool:
        """Disks and snapshots share one counter, and a run takes its snapshots before this."""
        return counter is None or item > int(counter.value) or owners.get(item, vdi) != vdi

    for (cluster, vdi, born), points in (index.lost | index.points).items():
        if cluster != client.session.config.cluster:
            continue
        before = index.of_owner.get((cluster, vdi, born)) or Entry(cluster, vdi, born, {})
        entry = before._replace(points=points | index.lost.get((cluster, vdi, born), {}), name="")
        ids = vdi, points[max(points)]
        if vdi in existing and born in (0, existing[vdi][1]):
            entry = entry._replace(name=existing[vdi][0], is_deleted=False, era=era)
        elif vdi in existing or any(is_given_out_again(item, vdi) for item in ids):
            entry = entry._replace(era=_ROLLED_BACK)
        elif entry.era == era and not entry.is_deleted:
            try:
                await vdis.get(client, vdi)  # A listing leaves out records that it cannot read.
            except VdiNotFoundError:
                entry = entry._replace(is_deleted=True)
        entries.append(entry)
    return entries


def _other_entries(index: _Index, cluster: str, given_up: Collection[str]) -> Iterator[Entry]:
    """Yield other clusters' disks that were deleted here, or that their own catalogues lack."""
    for disk, points in index.points.items():
        last = max(points)
        is_deleted = last in given_up or cluster in index.deleted_by.get(last, ())
        if disk[0] != cluster and (is_deleted or disk not in index.of_owner):
            yield Entry(*disk, points, is_deleted=is_deleted)


async def outdated(repository: Repository, listing: Listing) -> list[Listed]:
    """Return the catalogues and tombstones that no reader needs."""
    index, found = _Index(repository, listing), []
    try:
        await index.read_catalogues()
    except MissingError:
        return []  # A run is just clearing up.
    for stored in _by_cluster(listing):
        used = next((n for n, each in enumerate(stored) if each.name in index.sources), 0)
        found += stored[: max(used - 1, 0)]
    for each in listing.objects:
        backup = each.name.removeprefix(TOMBSTONES)
        if backup != each.name and not (backup in listing.finished and backup in index.deleted_by):
            found.append(each)
    return found


def _number(stored: Listed) -> int:
    return int(stored.name.rpartition(".")[2].partition("-")[0])


def _by_arrival(listing: Listing) -> list[Listed]:
    """Order the catalogues by the target's clock, so that no chosen number stays ahead."""
    found = (each for each in listing.objects if _NAME.fullmatch(each.name))
    return sorted(found, key=lambda each: (each.modified, _number(each)))


def _by_cluster(listing: Listing) -> list[list[Listed]]:
    groups = defaultdict(list)
    for each in _by_arrival(listing):
        groups[each.name.rpartition(".")[0]].append(each)
    return list(groups.values())


class _Index:
    """The stored catalogues, checked against a listing and completed from manifests.

    Attributes:
        sources: the names of the catalogues that were used, with their clusters and entries.
        points: for each disk, its listed points with the ids of their snapshots.
        lost: likewise its points whose manifests have vanished, although nobody has forgotten them.
        of_owner: what each disk's own cluster has said of it.
        deleted_by: by point, the clusters that report its disk deleted.
    """

    def __init__(self, repository: Repository, listing: Listing) -> None:
        self.listing = listing
        self.sources: dict[str, tuple[str, list[Entry]]] = {}
        self.points: dict[_DiskId, dict[str, int]] = defaultdict(dict)
        self.lost: dict[_DiskId, dict[str, int]] = defaultdict(dict)
        self.of_owner: dict[_DiskId, Entry] = {}
        self.deleted_by: dict[str, set[str]] = {}
        self._repository = repository
        self._names: dict[tuple[str, str], str] = {}
        self._manifests: dict[str, Point] = {}
        self._damaged: set[str] = set()
        self._verdict = Verdict.of((), {})

    @classmethod
    async def load(cls, repository: Repository, listing: Listing) -> _Index:
        """Read the catalogues, and the manifests that they do not account for."""
        index = await cls.of_catalogues(repository, listing)
        await index._read(await index.take_listed())
        for point in index._manifests.values():
            index.points[point.cluster, point.vdi, point.born][point.id] = point.snapshot
        return index

    @classmethod
    async def of_catalogues(cls, repository: Repository, listing: Listing) -> _Index:
        """Read only the catalogues."""
        index = cls(repository, listing)
        try:
            await index.read_catalogues()
        except MissingError:
            # Later runs have replaced it. Without it, deleted disks would seem to exist.
            index = cls(repository, await repository.listing())
            await index.read_catalogues()
        return index

    async def read_catalogues(self) -> None:
        """Take each cluster's newest readable catalogue. Raises MissingError."""
        for stored in _by_cluster(self.listing):
            for each in reversed(stored):
                if content := await self._decoded(each.name):
                    self.sources[each.name] = content
                    break
        for each in _by_arrival(self.listing):
            cluster, entries = self.sources.get(each.name, ("", []))
            for entry in entries:
                self._apply(cluster, entry)

    async def _decoded(self, name: str) -> tuple[str, list[Entry]] | None:
        if name in self._repository.archived:
            return None
        try:
            raw = json.loads(await self._repository.unsealed(name))
            if raw["format"] != FORMAT:
                raise ValueError("it has another format")
            if self._repository.key.fingerprint(raw["cluster"]) != name.split(".")[1]:
                raise ValueError("it belongs to another cluster")
            return raw["cluster"], [*map(_entry, raw["disks"])]
        except MissingError:
            raise
        except (DamagedError, UsageError, *MALFORMED) as error:
            note(f"{name} of {self._repository.name} is left out: {error}")
            return None

    def _apply(self, cluster: str, entry: Entry) -> None:
        """Take what a cluster says of a disk, on top of what earlier catalogues said."""
        if is_owner := entry.cluster == cluster:
            self.of_owner[entry.cluster, entry.vdi, entry.born] = entry
        for backup in entry.points:
            if entry.is_deleted:
                self.deleted_by.setdefault(backup, set()).add(cluster)
            elif is_owner:
                self.deleted_by.pop(backup, None)
                self._names[cluster, backup] = entry.name

    async def take_listed(self) -> Collection[str]:
        """Assign the points that the catalogues list to their disks; return the others."""
        left, turn = dict(self.listing.finished), Turn()
        for entry in (entry for _, entries in self.sources.values() for entry in entries):
            await turn.give_way()
            for backup, snapshot in entry.points.items():
                identity = f"{entry.cluster}/{entry.vdi}/{snapshot}"
                if left.get(backup) == self._repository.manifest_name(backup, identity):
                    self.points[entry.cluster, entry.vdi, entry.born][backup] = snapshot
                    del left[backup]
                elif backup in self.listing.unfinished:
                    self.lost[entry.cluster, entry.vdi, entry.born][backup] = snapshot
        return left

    def manifests(self) -> list[Point]:
        """Return the points that were read, oldest first."""
        return oldest_first(self._manifests.values())

    def _usable(self) -> list[Point]:
        return oldest_first(p for p in self._manifests.values() if not self._verdict.objection(p))

    async def unreadable(self, read: Iterable[Point]) -> list[Obstacle]:
        """Return the points whose manifests are lost, or were found damaged beside those `read`."""
        found, finished = self._repository.unreadable, self.listing.finished
        errors = {backup: why for backup, why in found.items() if backup in finished}
        lost = [backup for points in self.lost.values() for backup in points]
        if lost:  # A backup may have finished between the listing and the catalogue.
            unfinished = (await self._repository.listing()).unfinished
            errors |= dict.fromkeys(unfinished.intersection(lost), "its manifest is missing")
        if not errors:
            return []
        disks = {
            backup: f"{cluster}/{vdi}"
            for (cluster, vdi, _), points in (*self.points.items(), *self.lost.items())
            for backup in points
        }
        names = {point.disk: point.name for point in read}
        names |= {f"{e.cluster}/{e.vdi}": e.name for e in self.of_owner.values() if e.name}
        return await obstacles.of_unreadable(self._repository, self.listing, errors, disks, names)

    async def judge_sides(self) -> Verdict:
        """Find out which sides count. `disks` and `sets` then leave out the others' points."""
        await self._read_newest()
        known = self._repository.kept_sides
        asked = (point for point in self._manifests.values() if point.cluster not in known)
        for cluster, recovery in {(p.cluster, each) for p in asked for each in p.side or ()}:
            # The recovered metadata lacked these snapshots, so they may be of another side.
            unknown = range(recovery.known + 1, recovery.first)
            own = (points for disk, points in self.points.items() if disk[0] == cluster)
            apart = ([b for b, snapshot in points.items() if snapshot in unknown] for points in own)
            await self._read([max(some) for some in apart if some])
        if Verdict.of(self._manifests.values(), known).undecided:
            await self._read([b for points in self.points.values() for b in sorted(points)[-2:]])
        self._verdict = Verdict.of(self._manifests.values(), known)
        return self._verdict

    async def _read(self, backups: Collection[str]) -> None:
        unread = [b for b in backups if b not in self._manifests and b not in self._damaged]
        points, damaged = await self._repository.read_points(self.listing, unread)
        self._manifests |= {point.id: point for point in points}
        self._damaged.update(damaged)
        for backup, error in sorted(damaged.items()):
            note(f"point {backup} of {self._repository.name} is left out: {error}")

    async def _read_newest(self) -> None:
        await self._read([max(points) for points in self.points.values()])
        for points in self.points.values():
            last = max(points)
            is_usable = last in self._manifests and not self._verdict.objection(
                self._manifests[last]
            )
            # Or the last backup may be one of an older snapshot.
            if not is_usable or points[last] < max(points.values()):
                await self._read(points.keys() - {last})

    async def disks(self) -> list[Disk]:
        """Read the newest manifest of each disk; return the disks in the order of those."""
        await self._read_newest()
        ordered = self._usable()
        newest = {group[-1].id: max(each.id for each in group) for group in by_disk(ordered)}
        return [
            Disk(
                replace(point, name=self._names.get((point.cluster, point.id)) or point.name),
                frozenset(self.deleted_by.get(point.id, ())),
                newest[point.id],
            )
            for point in ordered
            if point.id in newest
        ]

    async def sets(self, deleted: Collection[str]) -> Sets:
        """After `disks`, read as many more manifests as it takes to find each disk's best point."""
        await self._read_shared()
        done: set[tuple[str, int]] = set()
        while True:
            sets = Sets(self._usable(), deleted)
            if not (more := sets.undecided() - done):
                return sets
            wanted = (points for disk, points in self.points.items() if disk[:2] in more)
            await self._read([backup for points in wanted for backup in points])
            done |= more

    async def _read_shared(self) -> None:
        """Read the points of shared disks that were snapshotted closest to those of their VMs.

        A template goes on when a VM has no more backups. Without this, that VM's last set would
        seem incomplete, and all points of both would be read.
        """
        by_id: dict[tuple[str, int], dict[str, int]] = defaultdict(dict)
        for (cluster, vdi, _), points in self.points.items():
            by_id[cluster, vdi] |= points
        sets, wanted = Sets(self._usable()), set[str]()
        for point in (own[-1] for own in sets.disks):
            shared = point.vm_set.shared if point.vm_set and not sets.fits(point) else ()
            for vdi in set(shared).intersection(sets.missing(point)):
                points = by_id[point.cluster, vdi]
                distances = [(abs(at - point.snapshot), backup) for backup, at in points.items()]
                # Two, because the next run's may be closer than that of the VM's own run.
                wanted.update(backup for _, backup in sorted(distances)[:2])
        await self._read(wanted)


class _BriefIndex(_Index):
    """Keeps manifests without their tables, which would take gigabytes for thousands of points."""

    async def _read(self, backups: Collection[str]) -> None:
        wanted = list(backups)
        with progress(f"listing {self._repository.name}", len(wanted), things=True) as moved:
            for start in range(0, len(wanted), _MANIFESTS_AT_ONCE):
                batch = wanted[start : start + _MANIFESTS_AT_ONCE]
                await super()._read(batch)
                for backup in batch:
                    if point := self._manifests.get(backup):
                        self._manifests[backup] = replace(point, pages={}, digests=None)
                moved(len(batch))


def _entry(raw: dict[str, Any]) -> Entry:
    """Check what JSON gave, and skip a newer version's fields. Raises MALFORMED, UsageError."""
    entry = Entry(*(raw[name] for name in Entry._fields))
    kinds = str, int, int | float, dict, str, bool, int
    numbers = all(type(snapshot) is int for snapshot in entry.points.values())
    if not (numbers and all(map(isinstance, entry, kinds)) and entry.cluster.isprintable()):
        raise ValueError("an entry is not valid")
    if entry.name:
        check_vdi_name(entry.name)
    return entry
