"""The VMs that a backup target has, and the choice of one backup."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace

from sheepfs.api.backups import catalogue
from sheepfs.api.backups.points import Point, choose_at, oldest_first
from sheepfs.api.backups.repository import Repository
from sheepfs.api.backups.sets import Sets, complete_sets, going_back, is_state, vm_of
from sheepfs.api.text import command, moment, some_of
from sheepfs.api.transfer.disk_settings import DiskSettings
from sheepfs.core.errors import UsageError, VdiNotFoundError
from sheepfs.feedback import note, progress
from sheepfs.metadata.vm_sets import VmSet, proxmox_vm

_MANIFESTS_AT_ONCE = 256
_NO_SETTINGS = DiskSettings()
_NO_STATE = "no definition was saved"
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

    @property
    def uncovered(self) -> tuple[str, ...]:
        """What a restore would not bring back."""
        lacking = self.backups[-1].uncovered if self.backups else ()
        return (*lacking, self.incomplete) if self.incomplete else lacking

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
                whole = complete_sets([point for point in points if vm_of(point) in until])
                if {vm_of(members[0]) for members in whole}.issuperset(until):
                    break
    return points


def brief(point: Point) -> Point:
    """Drop the tables, which take gigabytes for thousands of points. Never restore the result."""
    return replace(point, pages={}, digests=None, settings=_NO_SETTINGS)


async def among(repository: Repository, points: Sequence[Point]) -> list[SavedVm]:
    """Return the VMs to which some points of a target belong."""
    deleted = set()
    # Only the sets of earlier releases, which are inferred, depend on what was deleted.
    if any(not point.vm_set and proxmox_vm(point.name) for point in points):
        deleted = {disk.point.disk for disk in (await catalogue.read(repository)).deleted}
    ordered = oldest_first(points)
    sets, names = Sets(ordered, deleted), {point.disk: point.name for point in ordered}
    backups: dict[str, list[VmBackup]] = defaultdict(list)
    for members in sets.complete:
        if key := vm_of(members[0]):
            earlier_state = backups[key][-1].state if backups[key] else ""
            backups[key].append(_describe(members, names, earlier_state))
    with_sets = {point.id: point for own in sets.disks for point in own}
    newest = {vm_of(with_sets[point.id]): with_sets[point.id] for point in ordered}
    whole = {vm_of(members[0]): members[0] for members in sets.complete}
    found = []
    for key, point in newest.items():
        if key and (last := point.vm_set):
            # A state disk that was snapshotted apart is no newer backup than its run's disks.
            is_apart = is_state(point) and any(each.tag == point.tag for each in backups[key])
            lacking = "" if is_apart else sets.lacking(point)
            incomplete = lacking and f"the last backup ({moment(point.created)}) lacks {lacking}"
            setback = going_back(whole[key], point.created) if lacking and key in whole else ""
            own = tuple(backups[key])
            found.append(SavedVm(last.vm, last.uuid, last.host, own, incomplete, setback))
    return sorted(found, key=lambda vm: (vm.name, vm.uuid))


def _describe(members: Sequence[Point], names: dict[str, str], earlier_state: str) -> VmBackup:
    first, vm_set = members[0], members[0].vm_set
    assert vm_set is not None
    disks = sorted((each for each in members if each.vdi != vm_set.state), key=lambda p: p.name)
    own_state = next((point.id for point in members if point.vdi == vm_set.state), "")
    state = (own_state or earlier_state) if vm_set.state else ""
    has_current_state = bool(own_state) and not vm_set.has_old_state
    uncovered = [] if has_current_state else [_OLD_STATE if state else _NO_STATE]
    uncovered += [*vm_set.gaps, *_left_out(vm_set, first.cluster, names)]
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
        uncovered=tuple(uncovered),
        has_current_state=has_current_state,
        excluded=vm_set.excluded,
        shared=tuple(point.name for point in disks if point.vdi in vm_set.shared),
    )


def _left_out(vm_set: VmSet, cluster: str, names: dict[str, str]) -> Iterator[str]:
    """Describe the VM's disks in the cluster that are not of its set's instant."""
    for vdi in vm_set.left_out:
        name = names.get(f"{cluster}/{vdi}")
        if vdi in vm_set.shared_written:
            yield f"{vm_set.name_of(vdi)} is shared, and is not of the same instant as the others"
        elif vdi in vm_set.shared:
            continue
        elif name:
            yield f"{name} is backed up separately, for sheepctl backup restore"
        else:
            yield f"{vm_set.name_of(vdi)} has no backup in this target"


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
    """Return a VM's newest complete backup, as of a time if one is given. Raises UsageError."""
    points = {point.id: point for point in await read_points(repository)}
    vm, *others = named(await among(repository, [*points.values()]), text, repository.name)
    if others:
        raise UsageError(
            f"{repository.name} has several VMs called {text}. Give a UUID"
            f" ({some_of([each.uuid for each in (vm, *others) if each.uuid])}), or the id of a"
            f" backup from {command('sheepctl vm list', repository.name, text)}"
        )
    backups = [backup for backup in vm.backups if backup.id == text] or vm.backups
    if not backups:
        raise VdiNotFoundError(
            f"{vm.name} has no complete backup: {vm.incomplete}. sheepctl backup restore can bring"
            " back its single disks"
        )
    if at is None:
        return vm, backups[-1]
    # One point stands for each backup, so that a time means the same as for a single disk.
    by_point = {min(backup.disks.values(), default=backup.state): backup for backup in backups}
    stand_ins = [
        replace(points[point], name=vm.name, created=backup.created, cluster="")
        for point, backup in by_point.items()
    ]
    return vm, by_point[choose_at(stand_ins, [], at)[0].id]
