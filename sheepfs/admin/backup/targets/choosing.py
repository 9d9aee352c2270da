"""Choosing a point for each disk of a target, so that every VM is of one instant.

Always holds: each point that is passed over, and each VM that is not whole, is reported. No
disk or VM that has a newer obstacle gets a point.
Source: docs/internals/vm-sets.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from sheepfs.admin.backup.targets import catalogue, gaps
from sheepfs.admin.backup.targets.catalogue import Catalogue, Disk
from sheepfs.admin.backup.targets.obstacles import Obstacle, Obstacles, how_to_name
from sheepfs.admin.backup.targets.points import Point, by_disk, choose, choose_at
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sets import Sets, going_back, is_state, old_state_warning, vm_of
from sheepfs.admin.backup.targets.sides import Verdict
from sheepfs.admin.base.names import candidates
from sheepfs.core.ebs_ids import SNAPSHOT, is_id
from sheepfs.core.errors import SheepError, VdiNotFoundError
from sheepfs.core.names import split_name
from sheepfs.runtime.feedback import note


@dataclass(slots=True)
class Choice:
    """A target as its newest complete sets show it."""

    catalogue: Catalogue
    sets: Sets
    passed_over: dict[str, str] = field(default_factory=dict)
    """By the disk's name: why its newest point was not chosen."""
    waiting: dict[str, Point] = field(default_factory=dict)
    """Those points, for the disks that still exist."""
    broken: dict[str, str] = field(default_factory=dict)
    """By name, the VMs that have no complete set, and what they lack."""
    warnings: list[str] = field(default_factory=list)
    going_back: dict[str, str] = field(default_factory=dict)
    """Those of `warnings` that say by how much a VM goes back, by its key."""
    obstacles: Obstacles = field(default_factory=lambda: Obstacles((), (), Verdict.of((), {})))
    stopped: dict[str, Obstacle] = field(default_factory=dict)
    """By `Point.disk`: why a disk of `catalogue` must not get its point."""

    def refusals(self, skip_deleted: bool = False) -> dict[str, Obstacle]:
        """Return the VMs and disks that get no point, as a message calls them, and why."""
        found = {}
        deleted = () if skip_deleted else (disk.point for disk in self.catalogue.deleted)
        for point in ({point.name: point for point in deleted} | self.catalogue.current).values():
            if obstacle := self.stopped.get(point.disk):
                is_of_vm = point.vm_set and vm_of(point) and not self.sets.has_left_vm(point)
                found[f"VM {point.vm_set.vm}" if point.vm_set and is_of_vm else point.name] = (
                    obstacle
                )
        told = {obstacle.disk for obstacle in found.values()}
        alone = (each for each in self.obstacles.alone() if each.disk not in told)
        return {each.name or f"point {each.id}": each for each in alone} | found

    def gaps(self, point: Point) -> list[str]:
        """Return what the set of a chosen point lacks of its VM."""
        return list(gaps.of_set(point, self.catalogue.names))

    def points(self, skip_deleted: bool = False) -> list[Point]:
        """Return the points to restore, with a note on each doubt. See `choose_all`."""
        chosen = _one_for_each_name(self.catalogue, skip_deleted)
        if not (chosen or self.obstacles):
            which = " of an existing disk" if self.catalogue.deleted else ""
            raise VdiNotFoundError(f"there is no backup{which}")
        chosen = [point for point in chosen if point.disk not in self.stopped]
        for name, why in self.passed_over.items():
            note(f"{name}: {why}")
        lacking = (
            f"VM {point.vm_set.vm}: {gap}"
            for point in chosen
            if point.vm_set and not (is_state(point) or self.sets.has_left_vm(point))
            for gap in self.gaps(point)
        )
        for warning in (*dict.fromkeys(lacking), *self.obstacles.verdict.warnings(chosen)):
            note(f"warning: {warning}")
        with_old_state = {
            own.vm
            for point in chosen
            if (own := point.vm_set) and not self.sets.has_left_vm(point)
            if own.has_old_state or self.sets.lacks_state(point)
        }
        for vm in sorted(with_old_state):
            note(f"warning: {old_state_warning(vm)}")
        for warning in (*self.warnings, *self.sets.mixtures(chosen)):
            note(f"warning: {warning}")
        return chosen


async def choose_all(repository: Repository, skip_deleted: bool = False) -> list[Point]:
    """Return the points that restore a whole site, and note each disk that is left out.

    Deleted disks are included unless `skip_deleted` is set: the deletion may be the very mistake
    or attack that the restore is to undo, or a forgery in the catalogue.

    Raises:
        VdiNotFoundError: there is none.
    """
    choice = await read(repository)
    for vm, why in choice.broken.items():
        note(f"warning: VM {vm}: {why}")
    for what, obstacle in choice.refusals(skip_deleted).items():
        note(f"warning: {what} is left out, because {obstacle}")
    return choice.points(skip_deleted)


async def choose_named(
    repository: Repository, texts: Sequence[str], at: str = ""
) -> tuple[list[Point], dict[str, SheepError]]:
    """Return the point for each `vm1`, `vm1@tag` or id, and by text why others get none.

    Raises:
        VdiNotFoundError: there is no such backup.
    """
    known = await repository.points()
    obstacles = await catalogue.obstacles_beside(repository, known)
    obstacles = obstacles.as_of(at) if at else obstacles
    chosen, refused = [], {}
    for text in texts:
        found = _named_or_newest(known, obstacles, text, at)
        if isinstance(found, Obstacle):
            refused[text] = found.error(how_to_name(repository.name))
        else:
            chosen.append(found)
    for warning in (*obstacles.verdict.warnings(chosen), *Sets(known).mixtures(chosen)):
        note(f"warning: {warning}")
    return chosen, refused


def _named_or_newest(
    known: Sequence[Point], obstacles: Obstacles, text: str, at: str
) -> Point | Obstacle:
    def among(points: Sequence[Point]) -> Point:
        return (choose_at(points, [text], at) if at else choose(points, [text], None))[0]

    if any(point.id == text for point in known) or is_id(text, SNAPSHOT) or split_name(text)[1]:
        point = among(known)
        if why := obstacles.verdict.objection(point):
            note(f"warning: {point} {why}")
        return point
    try:
        point = among(obstacles.usable)
    except VdiNotFoundError:
        if obstacle := obstacles.named(list(candidates(text))):
            return obstacle
        raise
    return obstacles.of_disk(point) or point


async def read(repository: Repository, at: str = "", *, mixed: bool = False) -> Choice:
    """Choose among all points, or among those up to a time as `points.choose_at` takes it.

    Args:
        mixed: take each disk's newest point, even if its set is incomplete.
    """
    found, sets, obstacles = await (
        _as_of(repository, at) if at else catalogue.read_for_restore(repository)
    )
    choice = Choice(found, sets, obstacles=obstacles)
    if not mixed:
        choice = _Chooser(choice).choose()
    if obstacles:
        _stop_at_obstacles(choice)
    choice.warnings += choice.going_back.values()
    return choice


def _stop_at_obstacles(choice: Choice) -> None:
    """Fill in `stopped`, and drop what the choice says of those disks' points."""
    sets, disks = choice.sets, choice.catalogue.disks
    own_points = {point.id: own for own in sets.disks for point in own}
    with_sets = {point.id: point for own in sets.disks for point in own}
    groups: dict[tuple[str, str, str], list[Point]] = defaultdict(list)
    for disk in disks:
        point = replace(with_sets[disk.point.id], name=disk.point.name)
        vm = "" if sets.has_left_vm(point) else vm_of(point)
        groups[point.cluster, vm, "" if vm else point.id].append(point)
    for (_, vm, _), chosen in groups.items():
        if not vm:
            obstacle = choice.obstacles.of_disk(chosen[0])
        else:
            later = [p for point in chosen for p in own_points[point.id] if p.id > point.id]
            obstacle = choice.obstacles.of_set(chosen, later, sets)
        if obstacle is None:
            continue
        for point in chosen:
            choice.stopped[point.disk] = obstacle
            choice.passed_over.pop(point.name, None)
            choice.waiting.pop(point.name, None)
            choice.going_back.pop(vm_of(point), None)


async def _as_of(repository: Repository, at: str) -> tuple[Catalogue, Sets, Obstacles]:
    with repository.caching_manifests():
        obstacles = await catalogue.obstacles_beside(repository, await repository.points())
        deleted = (await catalogue.read(repository)).deleted_ids
    obstacles = obstacles.as_of(at)
    points = obstacles.usable
    limits = set(choose_at(points, (), at))
    end = max(point.created for point in limits)
    early: set[Point] = set()
    for own in by_disk(points):
        if limit := next(filter(limits.__contains__, own), None):
            early.update(own[: own.index(limit) + 1])
        else:  # A later disk has its name, but a set may still need it.
            early.update(point for point in own if point.created <= end)
    sets = Sets([point for point in points if point in early], deleted)
    newest = sorted((own[-1] for own in sets.disks), key=lambda point: point.id)
    return Catalogue.of([Disk(point, frozenset(), point.id) for point in newest]), sets, obstacles


class _Chooser:
    """Takes each disk of a catalogue back to the point that fits its siblings."""

    def __init__(self, choice: Choice) -> None:
        found, sets = choice.catalogue, choice.sets
        self._choice = choice
        self._sets = sets
        self._points = {point.id: own for own in sets.disks for point in own}
        self._best = {own[-1].disk: sets.best(own) for own in sets.disks}
        self._existing = {point.id for point in found.current.values()}
        self._held_back: set[str] = set()
        """The keys of the VMs whose newest set is incomplete."""

    def choose(self) -> Choice:
        chosen = [new for disk in self._choice.catalogue.disks if (new := self._take_back(disk))]
        chosen.sort(key=lambda disk: disk.last)
        revived = _with_needed_shared([*map(self._revive, chosen)])
        return replace(self._choice, catalogue=Catalogue.of(revived))

    def _take_back(self, disk: Disk) -> Disk | None:
        """Return a disk with its best point; None if its VM is whole only without it."""
        own, name = self._points[disk.point.id], disk.point.name
        newest, best = own[-1], self._sets.best(own)
        if self._lacks_only_obstacles(newest):
            self._choice.warnings.append(f"{newest} has no match for {self._sets.lacking(newest)}")
            return disk._replace(point=replace(newest, name=name))
        if best is newest or not (best or self._has_just_joined(newest)):
            if best is None and newest.id in self._existing:
                self._report_incomplete(newest)
            return disk._replace(point=replace(newest, name=name))
        if newest.id in self._existing:
            self._held_back.add(vm_of(newest))
            self._choice.waiting[name] = newest
            if best and vm_of(best) and not is_state(best):
                self._choice.going_back[vm_of(best)] = going_back(best, newest.created)
        lacking = self._sets.lacking(newest) or "the other disks of its VM"
        outcome = f"taking {best.tag}" if best else "its VM is restored as it was before"
        self._choice.passed_over[name] = (
            f"its newest point, {newest.id} ({newest.tag}), has no match for {lacking}; {outcome}"
        )
        return Disk(replace(best, name=name), disk.deleted_by, best.id) if best else None

    def _lacks_only_obstacles(self, point: Point) -> bool:
        """Return whether a disk of no known VM would go back for siblings that get no point."""
        obstacles = self._choice.obstacles
        missing = self._sets.missing(point) if obstacles and not vm_of(point) else []
        return bool(missing) and all(obstacles.hides(f"{point.cluster}/{vdi}") for vdi in missing)

    def _has_just_joined(self, point: Point) -> bool:
        """Return whether the VM has a complete set from before it had this disk."""
        related = self._sets.members(point) if vm_of(point) else [point]
        if any(self._best.get(each.took_over) for each in related):
            return True
        if not (point.vm_set and vm_of(point)):
            return False
        relatives = [f"{point.cluster}/{vdi}" for vdi in point.vm_set.disks]
        # After a restore, all its disks are new.
        relatives += [member.continues for member in related]
        return any(vm_of(best) == vm_of(point) for best in map(self._best.get, relatives) if best)

    def _report_incomplete(self, point: Point) -> None:
        vm_set, lacking = point.vm_set, self._sets.lacking(point)
        assert vm_set
        data = (f"{point.cluster}/{vdi}" for vdi in vm_set.data_disks)
        if vm_set.vm and not all(map(self._best.get, data)):
            why = f"it has no complete backup: {point.tag} lacks {lacking}"
            self._choice.broken[vm_set.vm] = why
        else:
            self._choice.warnings.append(f"{point} has no match for {lacking}")

    def _revive(self, disk: Disk) -> Disk:
        """Ignore a deletion that came after the set to which the disk's VM goes back."""
        vm = vm_of(disk.point)
        if vm and vm in self._held_back and not self._sets.has_left_vm(disk.point):
            return disk._replace(deleted_by=frozenset())
        return disk


def _with_needed_shared(disks: Sequence[Disk]) -> list[Disk]:
    """Ignore the deletion of a shared disk while the chosen set of a VM still needs it."""
    needed = {
        f"{point.cluster}/{vdi}"
        for point, deleted_by, _ in disks
        if point.vm_set and vm_of(point) and not (deleted_by or is_state(point))
        for vdi in point.vm_set.shared
    }
    return [d._replace(deleted_by=frozenset()) if d.point.disk in needed else d for d in disks]


def _one_for_each_name(found: Catalogue, skip_deleted: bool) -> list[Point]:
    chosen = dict(found.current)
    for point in found.displaced:
        taken = chosen[point.name]
        if taken.cluster == point.cluster or not taken.follows(point.identity):
            whose = "an earlier" if point.cluster == taken.cluster else "another cluster's"
            note(f"{whose} {point.name} is point {point.id}; taking {taken.id}")
    for point, _, _ in reversed(found.deleted):
        if point.name in chosen:
            note(f"a deleted {point.name} is point {point.id}; taking {chosen[point.name].id}")
        elif skip_deleted:
            note(f"{point.name} was deleted, and is left out")
        else:
            chosen[point.name] = point
            note(f"{point.name} was deleted, and is restored too: --skip-deleted leaves it out")
    heirs = {disk.point.took_over: disk.point for disk in found.disks}
    for point, _, _ in found.disks:
        heir = heirs.get(point.disk, point)
        if heir.id > point.id and heir.name != point.name:
            note(f"{point.name} (point {point.id}) became {heir.name} at another site")
    return list(chosen.values())
