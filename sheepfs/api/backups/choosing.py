"""Choosing a point for each disk of a target, so that every VM is of one instant.

Always holds: each point that is passed over, and each VM that is not whole, is reported.
Source: docs/internals/vm-sets.md.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from sheepfs.api.backups import catalogue
from sheepfs.api.backups.catalogue import Catalogue, Disk
from sheepfs.api.backups.points import Point, by_disk, choose_at
from sheepfs.api.backups.repository import Repository
from sheepfs.api.backups.sets import Sets, going_back, is_state, old_state_warning, vm_of
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.feedback import note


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

    def points(self, skip_deleted: bool = False) -> list[Point]:
        """Return the points to restore, with a note on each doubt. See `choose_all`."""
        chosen = _one_for_each_name(self.catalogue, skip_deleted)
        for name, why in self.passed_over.items():
            note(f"{name}: {why}")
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
    return choice.points(skip_deleted)


async def read(repository: Repository, at: str = "", *, mixed: bool = False) -> Choice:
    """Choose among all points, or among those up to a time as `points.choose_at` takes it.

    Args:
        mixed: take each disk's newest point, even if its set is incomplete.
    """
    found, sets = await (_as_of(repository, at) if at else catalogue.read_with_sets(repository))
    return Choice(found, sets) if mixed else _Chooser(found, sets).choose()


async def _as_of(repository: Repository, at: str) -> tuple[Catalogue, Sets]:
    with repository.caching_manifests():
        points = await repository.points()
        deleted = (await catalogue.read(repository)).deleted_ids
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
    return Catalogue.of([Disk(point, frozenset(), point.id) for point in newest]), sets


class _Chooser:
    """Takes each disk of a catalogue back to the point that fits its siblings."""

    def __init__(self, found: Catalogue, sets: Sets) -> None:
        self._choice = Choice(found, sets)
        self._sets = sets
        self._points = {point.id: own for own in sets.disks for point in own}
        self._best = {own[-1].disk: sets.best(own) for own in sets.disks}
        self._existing = {point.id for point in found.current.values()}
        self._held_back: set[str] = set()
        """The keys of the VMs whose newest set is incomplete."""
        self._going_back: dict[str, str] = {}
        """One warning for each VM that does not get its newest data."""

    def choose(self) -> Choice:
        chosen = [new for disk in self._choice.catalogue.disks if (new := self._take_back(disk))]
        self._choice.warnings += self._going_back.values()
        chosen.sort(key=lambda disk: disk.last)
        return replace(self._choice, catalogue=Catalogue.of([*map(self._revive, chosen)]))

    def _take_back(self, disk: Disk) -> Disk | None:
        """Return a disk with its best point; None if its VM is whole only without it."""
        own, name = self._points[disk.point.id], disk.point.name
        newest, best = own[-1], self._sets.best(own)
        if best is newest or not (best or self._has_just_joined(newest)):
            if best is None and newest.id in self._existing:
                self._report_incomplete(newest)
            return disk._replace(point=replace(newest, name=name))
        if newest.id in self._existing:
            self._held_back.add(vm_of(newest))
            self._choice.waiting[name] = newest
            if best and vm_of(best) and not is_state(best):
                self._going_back[vm_of(best)] = going_back(best, newest.created)
        lacking = self._sets.lacking(newest) or "the other disks of its VM"
        outcome = f"taking {best.tag}" if best else "its VM is restored as it was before"
        self._choice.passed_over[name] = (
            f"its newest point, {newest.id} ({newest.tag}), has no match for {lacking}; {outcome}"
        )
        return Disk(replace(best, name=name), disk.deleted_by, best.id) if best else None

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
    if not chosen:
        raise VdiNotFoundError("there is no backup" + " of an existing disk" * bool(found.deleted))
    return list(chosen.values())
