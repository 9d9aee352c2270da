"""The VMs that a backup target has, and the choice of one backup."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace

from sheepfs.admin.backup.targets import catalogue, gaps
from sheepfs.admin.backup.targets.obstacles import Obstacle, Obstacles, of_point
from sheepfs.admin.backup.targets.points import Point, choose_at, oldest_first
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sets import (
    Sets,
    complete_sets,
    going_back,
    is_shared,
    is_state,
    vm_of,
)
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.base.text import command, moment, some_of
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.core.errors import UsageError, VdiNotFoundError
from sheepfs.metadata.vm_sets import proxmox_vm
from sheepfs.runtime.feedback import note, progress

_MANIFESTS_AT_ONCE = 256
_NO_SETTINGS = DiskSettings()
_NO_STATE = "no definition was saved"
_UNKNOWN_SET = "records its VM in a form that this version cannot read"
_OLD_STATE = "its definition, UEFI variables and TPM state are from an earlier run"


@dataclass(frozen=True, slots=True)
class VmBackup:
    """A complete backup of a VM: its disks at one instant."""

    id: str
    name: str
    """The VM's name at that time, or Proxmox's VMID."""
    uuid: str
    host: str
    created: float
    tag: str
    disks: dict[str, str] = field(hash=False)
    """The id of each disk's point, by the disk's name."""
    size: int
    """Of all those disks, in bytes."""
    state: str
    """The id of the point with the definition; empty if none was saved."""
    uncovered: tuple[str, ...]
    """What the VM had, but this backup lacks."""
    has_current_state: bool = True
    """False if it has an earlier run's definition, or none."""
    excluded: tuple[str, ...] = ()
    """What the administrator has left out on purpose."""
    shared: tuple[str, ...] = ()
    """Those of `disks` that other VMs used too."""
    is_of_other_side: bool = False
    """A recovery has split its cluster, and its side was given up, or may have been."""


@dataclass(frozen=True, slots=True)
class SavedVm:
    """A VM in a target, under its last name."""

    name: str
    uuid: str
    host: str
    backups: tuple[VmBackup, ...]
    """The complete ones, oldest first."""
    incomplete: str
    """What its newest backup lacks, as a sentence; empty if that one is complete."""
    setback: str = ""
    """How much older its last complete backup is in that case, as a sentence."""
    obstacle: str = ""
    """Why a restore takes none of its backups unless one is named, as a sentence."""

    @property
    def uncovered(self) -> tuple[str, ...]:
        """What a restore would not bring back."""
        lacking = self.backups[-1].uncovered if self.backups else ()
        return (*lacking, *filter(None, (self.incomplete, self.obstacle)))

    @property
    def excluded(self) -> tuple[str, ...]:
        """What its last complete backup leaves out on purpose."""
        return self.backups[-1].excluded if self.backups else ()

    @property
    def has_current_state(self) -> bool:
        """False if a restore would bring an earlier run's definition, or none."""
        return not self.backups or self.backups[-1].has_current_state


async def list_all(repository: Repository) -> list[SavedVm]:
    """Return the VMs of a target by name, also deleted ones and those of other clusters."""
    return await among(repository, await read_points(repository))


async def read_points(repository: Repository, until: Collection[str] = ()) -> list[Point]:
    """Return a target's points, as `brief` leaves them.

    Args:
        until: keys of VMs. Older points are skipped once each of them has a complete set.
    """
    listing, points = await repository.listing(), list[Point]()
    ids = sorted(listing.finished, reverse=True)
    with progress(f"listing {repository.name}", len(ids), things=True) as moved:
        for start in range(0, len(ids), _MANIFESTS_AT_ONCE):
            batch = ids[start : start + _MANIFESTS_AT_ONCE]
            intact, damaged = await repository.read_points(listing, batch)
            points += map(brief, intact)
            for backup, error in sorted(damaged.items()):
                note(f"point {backup} of {repository.name} is left out: {error}")
            moved(len(batch))
            if until:
                whole = complete_sets([p for p in points if vm_of(p) in until or is_shared(p)])
                if {vm_of(members[0]) for members in whole}.issuperset(until):
                    break
    return points


def brief(point: Point) -> Point:
    """Drop the tables, which take gigabytes for thousands of points. Never restore the result."""
    return replace(point, pages={}, digests=None, settings=_NO_SETTINGS)


async def among(repository: Repository, points: Sequence[Point]) -> list[SavedVm]:
    """Return the VMs to which some points belong, which `repository` has just read."""
    return (await _Contents.load(repository, points)).vms()


class _Contents:
    """The points of a target, by VM."""

    def __init__(self, ordered: Sequence[Point], sets: Sets, obstacles: Obstacles) -> None:
        with_sets = {point.id: point for own in sets.disks for point in own}
        self.points = {point.id: with_sets[point.id] for point in ordered}
        self.obstacles = obstacles
        self._sets = sets
        self._names = {point.disk: point.name for point in ordered}
        self._of_vm: dict[str, list[Point]] = defaultdict(list)
        for point in self.points.values():
            if vm_of(point):
                self._of_vm[vm_of(point)].append(point)

    @classmethod
    async def load(cls, repository: Repository, points: Sequence[Point]) -> _Contents:
        ordered, deleted = oldest_first(points), set()
        obstacles = await catalogue.obstacles_beside(repository, ordered)
        # Only the sets of earlier releases, which are inferred, depend on what was deleted.
        if any(not point.vm_set and proxmox_vm(point.name) for point in points):
            deleted = {disk.point.disk for disk in (await catalogue.read(repository)).deleted}
        unknown = [of_point(point, _UNKNOWN_SET) for point in points if point.has_unknown_set]
        return cls(ordered, Sets(ordered, deleted), obstacles.adding(unknown))

    def vms(self) -> list[SavedVm]:
        """Return all VMs, by name."""
        complete: dict[str, list[list[Point]]] = defaultdict(list)
        for members in self._sets.complete:
            complete[vm_of(members[0])].append(members)
        found = [self._vm(points[-1], complete[key]) for key, points in self._of_vm.items()]
        return sorted(found, key=lambda vm: (vm.name, vm.uuid))

    def _vm(self, newest: Point, complete: Sequence[list[Point]]) -> SavedVm:
        backups, state = [], ""
        for members in complete:
            backups.append(self._describe(members, state))
            if not backups[-1].is_of_other_side:
                state = backups[-1].state
        # A state disk that was snapshotted apart is no newer backup than its run's disks.
        is_apart = is_state(newest) and any(each.tag == newest.tag for each in backups)
        lacking = "" if is_apart else self._sets.lacking(newest)
        incomplete = lacking and f"the last backup ({moment(newest.created)}) lacks {lacking}"
        setback = going_back(complete[-1][0], newest.created) if lacking and complete else ""
        assert newest.vm_set
        last = newest.vm_set
        vm = SavedVm(last.vm, last.uuid, last.host, tuple(backups), incomplete, setback)
        obstacle = self.obstacle(vm, next(reversed(self.usable(vm)), None))
        return replace(vm, obstacle=str(obstacle)) if obstacle else vm

    def _describe(self, members: Sequence[Point], earlier_state: str) -> VmBackup:
        first, vm_set = members[0], members[0].vm_set
        assert vm_set is not None
        disks = sorted((each for each in members if each.vdi != vm_set.state), key=lambda p: p.name)
        own_state = next((point.id for point in members if point.vdi == vm_set.state), "")
        state = (own_state or earlier_state) if vm_set.state else ""
        has_current_state = bool(own_state) and not vm_set.has_old_state
        objection = self.obstacles.verdict.objection(first)
        uncovered = [f"this backup {objection}"] if objection else []
        if not has_current_state:
            uncovered.append(_OLD_STATE if state else _NO_STATE)
        own = [point for point in members if point.vdi not in vm_set.shared] or members
        return VmBackup(
            id=vm_set.backup_id,
            name=vm_set.vm,
            uuid=vm_set.uuid,
            host=vm_set.host,
            created=min(point.created for point in own),
            tag=first.tag,
            disks={point.name: point.id for point in disks},
            size=sum(point.size for point in disks),
            state=state,
            uncovered=(*uncovered, *gaps.of_set(first, self._names)),
            has_current_state=has_current_state,
            excluded=vm_set.excluded,
            shared=tuple(point.name for point in disks if point.vdi in vm_set.shared),
            is_of_other_side=bool(objection),
        )

    def own_points(self, backup: VmBackup) -> list[Point]:
        """Return a backup's points, without those of shared disks, which other VMs renew too."""
        ids = [point for name, point in backup.disks.items() if name not in backup.shared]
        return [self.points[point] for point in (*ids, backup.state) if point]

    def usable(self, vm: SavedVm) -> list[VmBackup]:
        """Return those of a VM's backups that a restore may choose by itself."""
        objection = self.obstacles.verdict.objection
        return [each for each in vm.backups if not objection(self.own_points(each)[0])]

    def obstacle(self, vm: SavedVm, backup: VmBackup | None) -> Obstacle | None:
        """Return what keeps a restore from choosing a backup, or from finding any."""
        if not self.obstacles:
            return None
        points = self._of_vm[vm.uuid or vm.name]
        if backup is None:
            return self.obstacles.named({point.name for point in points}) or self.obstacles.of_set(
                points, (), self._sets
            )
        chosen = self.own_points(backup)
        later = [point for point in points if point.id > chosen[0].id and point not in chosen]
        return self.obstacles.of_set(chosen, later, self._sets)


def named(vms: Sequence[SavedVm], text: str, target: str) -> list[SavedVm]:
    """Return the VMs with this name or UUID, or else with this former name or backup.

    Raises:
        VdiNotFoundError: there is none.
    """
    found = [vm for vm in vms if text and text in (vm.name, vm.uuid)] or [
        vm for vm in vms if any(text in (backup.name, backup.id) for backup in vm.backups)
    ]
    if not found:
        raise VdiNotFoundError(
            f"{target} has no VM {text!r}: {command('sheepctl vm list', target)} shows its VMs, and"
            " sheepctl backup list its single disks"
        )
    return found


async def choose(repository: Repository, text: str, at: str | None) -> tuple[SavedVm, VmBackup]:
    """Return a VM's newest complete backup, as of a time if one is given.

    Args:
        text: see `named`.

    Raises:
        UsageError, VdiNotFoundError: `text` or `at` means no single backup.
        DamagedError, ConflictError: a newer backup cannot be read, or is of another side.
    """
    contents = await _Contents.load(repository, await read_points(repository))
    vms = contents.vms()
    try:
        vm, *others = named(vms, text, repository.name)
    except VdiNotFoundError as error:
        if unreadable := contents.obstacles.unreadable:
            raise DamagedError(f"{error}. It may be hidden, because {unreadable[-1]}") from error
        raise
    listing = command("sheepctl vm list", repository.name, text)
    if others and all(text in [backup.id for backup in each.backups] for each in (vm, *others)):
        # Release 0.6 gave one id to the VMs that it snapshotted with a shared disk.
        raise UsageError(
            f"{text} is a backup of several VMs ({some_of([each.name for each in (vm, *others)])})."
            f" Give the name of one, and --at with the time from {listing}"
        )
    if others:
        raise UsageError(
            f"{repository.name} has several VMs called {text}. Give one of"
            f" {some_of([*_identifiers([vm, *others], vms)])}, or the id of a backup from {listing}"
        )
    if backups := [backup for backup in vm.backups if backup.id == text]:
        if vm.obstacle:
            note(f"warning: {vm.obstacle}")
        return vm, _newest(contents, backups, at)
    if at is not None:
        contents.obstacles = contents.obstacles.as_of(at)
    usable = contents.usable(vm)
    backup = _newest(contents, usable, at) if usable else None
    if obstacle := contents.obstacle(vm, backup):
        advice = f"To go on, give the id of a backup, or --at with an earlier time: {listing}"
        raise obstacle.error(advice)
    if backup is None:
        raise VdiNotFoundError(
            f"{vm.name} has no complete backup: {vm.incomplete}. sheepctl backup restore can bring"
            " back its single disks"
        )
    for warning in contents.obstacles.verdict.warnings(contents.own_points(backup)):
        note(f"warning: {warning}")
    return vm, backup


def _identifiers(some: Sequence[SavedVm], vms: Sequence[SavedVm]) -> Iterator[str]:
    """Yield for each VM what `vm list` shows: its name, or its UUID if it has a namesake."""
    namesakes = Counter(vm.name for vm in vms)
    for vm in some:
        if namesakes[vm.name] == 1:
            yield vm.name
        elif vm.uuid:
            yield vm.uuid


def _newest(contents: _Contents, backups: Sequence[VmBackup], at: str | None) -> VmBackup:
    if at is None:
        return backups[-1]
    # One point stands for each backup, so that a time means the same as for a single disk.
    by_point = {contents.own_points(backup)[0].id: backup for backup in backups}
    stand_ins = [
        replace(contents.points[point], name=backups[-1].name, created=backup.created, cluster="")
        for point, backup in by_point.items()
    ]
    return by_point[choose_at(stand_ins, [], at)[0].id]
