"""The backups that a restore can neither take nor pass over in silence.

Always holds:
- No point is chosen for a disk or a VM that has a newer obstacle, unless somebody names it.
- An obstacle stops only its own disk and VM, unless nothing tells whose it is.
- The next backup ends it, even if it is forged.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile

from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Listing, Repository
from sheepfs.admin.backup.targets.sets import Sets, vm_of
from sheepfs.admin.backup.targets.sides import GIVEN_UP, Verdict
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.base.text import command
from sheepfs.core.errors import ConflictError, SheepError
from sheepfs.runtime.feedback import SHOW_NOTE, note
from sheepfs.runtime.units import parse_period


@dataclass(frozen=True, slots=True)
class Obstacle:
    """A backup that cannot be read, or whose side does not count."""

    id: str
    rank: str
    """Points with lower ids are older than it."""
    why: str
    """Follows its name in a sentence."""
    disk: str
    """As `Point.disk`; empty if it is unknown, like `name`."""
    name: str
    created: float
    """When its snapshot was taken. If it cannot be read, the later time at which it was begun."""
    point: Point | None = None

    def __str__(self) -> str:
        whose = self.name or "a disk that cannot be told"
        return f"point {self.id} of {whose} {self.why}"

    def error(self, advice: str) -> SheepError:
        """Return the refusal to take an older point."""
        kind = ConflictError if self.point else DamagedError
        return kind(f"{self}. No other backup is taken in its place. {advice}")


def how_to_name(target: str) -> str:
    """Return how to restore a disk despite an obstacle."""
    listing = command("sheepctl backup list", target)
    return f"To go on, give the id of a point, or --at with an earlier time: {listing}"


class Obstacles:
    """Those of a target.

    Attributes:
        unreadable: those whose manifests cannot be read.
        usable: the given points that are no obstacles.
    """

    def __init__(
        self, points: Sequence[Point], unreadable: Sequence[Obstacle], verdict: Verdict
    ) -> None:
        self.verdict = verdict
        self.usable: list[Point] = []
        self._points, self.unreadable = points, unreadable
        self._found = list(unreadable)
        self._until = self._named_from = math.inf
        self._ids: dict[str, list[str]] = defaultdict(list)
        for point in points:
            if why := verdict.objection(point):
                self._found.append(of_point(point, why))
            else:
                self.usable.append(point)
                self._ids[point.disk].append(point.id)
        self._found.sort(key=lambda each: each.rank, reverse=True)

    def __bool__(self) -> bool:
        return bool(self._found)

    def adding(self, more: Sequence[Obstacle]) -> Obstacles:
        """Return them with further ones."""
        return Obstacles(self._points, [*self.unreadable, *more], self.verdict)

    def as_of(self, at: str) -> Obstacles:
        """Return those up to a time as `--at` takes it. That time also chooses between sides."""
        # `choose_at` tells how it has read the time.
        quiet = SHOW_NOTE.set(lambda _: None)
        try:
            start, end = parse_period(at, "--at")
        finally:
            SHOW_NOTE.reset(quiet)
        verdict = self.verdict
        if verdict.undecided:
            early = [point for point in self._points if point.created < end]
            verdict = Verdict.of(early, verdict.kept, trust=True)
        found = Obstacles(self._points, self.unreadable, verdict)
        found._until = end
        found._named_from = start - 1e-6 if end - start <= 1 else math.inf
        return found

    def of_disk(self, chosen: Point) -> Obstacle | None:
        """Return the newest obstacle that is newer than one disk's point."""
        return self._newest([chosen], {}) if self else None

    def of_set(
        self, chosen: Sequence[Point], later: Sequence[Point], sets: Sets
    ) -> Obstacle | None:
        """Return the newest obstacle that is newer than the points of one VM.

        Args:
            later: the VM's newer points, which were passed over because their sets lack a disk.
        """
        if not self:
            return None
        end, lacking = max(point.id for point in chosen), set[str]()
        for point in (*chosen, *later):
            lacking.update(f"{point.cluster}/{vdi}" for vdi in sets.missing(point))
            if point.vm_set and sets.lacks_state(point):
                lacking.add(f"{point.cluster}/{point.vm_set.state}")
        # A set's state disk may be sent first, so its point can have the lowest id.
        since = {
            disk: max((backup for backup in self._ids[disk] if backup <= end), default="")
            for disk in lacking
        }
        return self._newest(chosen, since)

    def _newest(self, chosen: Sequence[Point], lacking: Mapping[str, str]) -> Obstacle | None:
        """`lacking` has, for each disk that one of the sets lacks, the id of its point before."""
        # A time to the second, as the lists show it, names the point that has it.
        if any(point.created >= self._named_from for point in chosen):
            return None
        oldest = min([*(point.id for point in chosen), *lacking.values()])
        for each in takewhile(lambda each: each.rank > oldest, self._found):
            is_lacking = each.point is None and each.rank > lacking.get(each.disk, each.rank)
            if not (is_lacking or any(_is_newer(each, point) for point in chosen)):
                continue
            if each.created < self._until:
                return each
            if is_lacking and self._is_before_limit(each, chosen):
                return each
        return None

    def _is_before_limit(self, obstacle: Obstacle, chosen: Sequence[Point]) -> bool:
        """Date a point that cannot be read by its siblings, if there is a set that lacks it."""
        vms, begin = set(map(vm_of, chosen)), max(point.created for point in chosen)
        return any(
            f"{point.cluster}/{vdi}" == obstacle.disk
            for point in self.usable
            if point.vm_set and vm_of(point) in vms and begin < point.created < self._until
            for vdi in point.vm_set.needed
        )

    def hides(self, disk: str) -> bool:
        """Return whether the last backup of a disk is an obstacle."""
        last = max(self._ids[disk], default="")
        return any(each.disk == disk and each.rank > last for each in self._found)

    def named(self, names: Collection[str]) -> Obstacle | None:
        """Return the newest obstacle of a disk with one of these names."""
        early = (each for each in self._found if each.created < self._until)
        return next((each for each in early if each.name in names), None)

    def alone(self) -> Iterator[Obstacle]:
        """Yield the newest obstacle of each disk that has no other point.

        Those that no later backup of the same disk can end get a note instead: see `_is_outlived`.
        """
        seen = set()
        for each in self._found:
            if self._ids[each.disk] or each.disk in seen or each.created >= self._until:
                continue
            seen.add(each.disk)
            if any(_is_outlived(each, point) for point in self.usable):
                note(f"{each}, and is left out")
            else:
                yield each


def _is_outlived(obstacle: Obstacle, point: Point) -> bool:
    """Return whether a point has taken an obstacle's name, or shows a cluster without its disk."""
    if point.id < obstacle.rank:
        return False
    is_gone = obstacle.why == GIVEN_UP or not obstacle.name
    is_of_cluster = obstacle.disk.partition("/")[0] in ("", point.cluster)
    return point.name == obstacle.name or (is_gone and is_of_cluster)


def _is_newer(obstacle: Obstacle, point: Point) -> bool:
    """Return whether an obstacle may be a later backup of a point's disk or VM."""
    if obstacle.rank <= point.id:
        return False
    if obstacle.disk in ("", point.disk):
        return True
    if other := obstacle.point:
        if vm_of(other) and vm_of(point):
            return vm_of(other) == vm_of(point)
        return point.name == other.name or point.disk == other.continues
    if obstacle.name:
        return obstacle.name == point.name
    # After a failover, any disk may go on under another cluster's ids.
    return not obstacle.disk.startswith(f"{point.cluster}/")


def of_point(point: Point, why: str) -> Obstacle:
    """Return a point that can be read as an obstacle."""
    return Obstacle(point.id, point.id, why, point.disk, point.name, point.created, point)


async def of_unreadable(
    repository: Repository,
    listing: Listing,
    errors: Mapping[str, str],
    disks: Mapping[str, str],
    names: Mapping[str, str],
) -> list[Obstacle]:
    """Return the obstacles for points whose manifests cannot be read.

    Args:
        errors: by the point's id.
        disks: the disk of each point that a catalogue lists. For the others, the marker tells.
        names: of all disks that are known.
    """
    markers = await repository.markers(errors.keys() - disks.keys())
    found = []
    for backup, error in errors.items():
        disk = disks.get(backup) or (markers[backup].disk if backup in markers else "")
        begun, why = listing.started[backup].modified, f"cannot be read: {error}"
        obstacle = Obstacle(backup, backup, why, disk, names.get(disk, ""), begun)
        if listing.is_stray(backup):
            # No later backup would get a higher id, so its arrival says where it belongs.
            earlier = (b for b, marker in listing.started.items() if marker.modified <= begun)
            last = max((each for each in earlier if not listing.is_stray(each)), default="")
            obstacle = replace(obstacle, rank=f"{last}+")
        found.append(obstacle)
    return found
