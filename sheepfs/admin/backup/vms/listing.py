"""The cluster's VMs, each with its last complete backup and what backups do not cover."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import trio

from sheepfs.admin.backup.schedules import coverage, discovery, grouping, status, taking, unfinished
from sheepfs.admin.backup.schedules.discovery import Vm
from sheepfs.admin.backup.schedules.records import ScheduleRecord
from sheepfs.admin.backup.targets import history, targets
from sheepfs.admin.backup.vms import saved
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.text import some_of
from sheepfs.admin.disks import snapshots
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.metadata.vm_sets import VmSet

TARGET_S = 60.0


@dataclass(frozen=True, slots=True)
class VmInfo:
    """A VM that has disks in the cluster."""

    name: str
    """The domain's name, or Proxmox's VMID."""
    uuid: str
    host: str
    """Empty if it is unknown."""
    disks: tuple[str, ...]
    uncovered: tuple[str, ...]
    """What its backups lack, or will lack."""
    last_backup: float | None = None
    """When the snapshots of its last complete backup were taken."""
    target: str | None = None
    """Where that backup is."""
    excluded: tuple[str, ...] = ()
    """What the administrator has left out on purpose."""


async def list_all(client: Client) -> list[VmInfo]:
    """Return the VMs of all hosts by name, also stopped ones.

    A target is read only for the VMs whose disks' last backups there do not make a complete set.
    """
    taken = await snapshots.list_all(client)
    vms = (await discovery.search(client, taken)).vms
    schedules = {each.name: each.schedule for each in await status.list_all(client)}
    attributes = {each.id: each.record.attributes for each in taken}
    records: dict[str, dict[int, tuple[float, VmSet | None]]] = defaultdict(dict)
    for last in await history.all_last(client):
        if last.point:
            vm_set = VmSet.of(attributes.get(last.snapshot, {}))
            records[last.target][last.vdi] = last.created, vm_set
    found = {vm.key: _describe(vm, schedules) for vm in vms}
    for target, by_disk in sorted(records.items()):
        there = [vm for vm in vms if any(disk.id in by_disk for disk in vm.disks)]
        times = {vm.key: _recorded(vm, by_disk) for vm in there}
        gaps: dict[str, str] = {}
        if unclear := {key for key, created in times.items() if created is None}:
            try:
                for key, each in (await _read(client, target, unclear)).items():
                    times[key] = each.backups[-1].created if each.backups else None
                    if each.incomplete:
                        gaps[key] = f"in {target}, {each.incomplete}"
                    elif not each.has_current_state:
                        gaps[key] = f"in {target}, the last backup lacks its current definition"
            except SheepError as error:
                gaps = dict.fromkeys(unclear, f"its backups in {target} are unknown: {error}")
        for vm in there:
            info, created = found[vm.key], times[vm.key]
            if created and created > (info.last_backup or 0):
                info = replace(info, last_backup=created, target=target)
            if gap := gaps.get(vm.key):
                info = replace(info, uncovered=(*info.uncovered, gap))
            found[vm.key] = info
    backed_up = {vdi for by_disk in records.values() for vdi in by_disk}
    return [_with_new_disks(found[vm.key], vm, backed_up, schedules) for vm in vms]


def _with_new_disks(
    info: VmInfo, vm: Vm, backed_up: set[int], schedules: Mapping[str, ScheduleRecord]
) -> VmInfo:
    """Name the disks that were added after the last backup, and wait for their schedule."""
    covering = _covering(vm, schedules)
    new = [disk.name for disk in vm.disks if disk.id not in backed_up and disk.id in covering]
    if not (new and info.last_backup):
        return info
    return replace(info, uncovered=(*info.uncovered, f"no backup has {some_of(new)} yet"))


def _recorded(vm: Vm, by_disk: Mapping[int, tuple[float, VmSet | None]]) -> float | None:
    """Return the time of a VM's newest backup, if the cluster's records show it complete."""
    ids = [disk.id for disk in vm.disks if disk.id not in vm.shared]
    ids = ids or ([vm.state.id] if vm.state else [])
    own = [by_disk[vdi] for vdi in ids if vdi in by_disk]
    _, vm_set = max(own, key=lambda each: each[0], default=(0.0, None))
    if vm_set is None or vm_set.vm_key != vm.key:
        return None
    members = [by_disk.get(vdi, (0.0, None)) for vdi in vm_set.disks]
    shared = [by_disk.get(vdi, (0.0, None)) for vdi in vm_set.shared]
    has_members = all(other and other.id == vm_set.id for _, other in members)
    has_shared = all(other and other.run == vm_set.run for _, other in shared)
    return min(created for created, _ in members) if has_members and has_shared else None


async def _read(client: Client, target: str, keys: set[str]) -> dict[str, saved.SavedVm]:
    with trio.move_on_after(TARGET_S):
        async with targets.opened(client, target) as repository:
            vms = await saved.among(repository, await saved.read_points(repository, keys))
        return {key: vm for vm in vms if (key := vm.uuid or vm.name) in keys}
    raise UnreachableError(f"it was not read within {TARGET_S:g} s")


def _describe(vm: Vm, schedules: Mapping[str, ScheduleRecord]) -> VmInfo:
    own = [disk.name for disk in vm.disks if disk.id not in vm.shared]
    covering = _covering(vm, schedules)
    uncovered = [*_schedule_gaps(vm, covering, schedules), *vm.uncovered]
    if vm.state is None:
        uncovered.append("no definition is saved")
    if grouping.is_too_large(vm, {disk.id for disk in vm.disks}):
        why = f"it has {len(own)} disks, but a complete backup has at most {taking.MAX_GROUP - 1}"
        uncovered.insert(0, f"{why}: restore them by name, with sheepctl backup restore")
    if unfinished.among([*vm.disks, vm.state]):
        uncovered.insert(0, unfinished.PROBLEM)
    names, excluded = tuple(disk.name for disk in vm.disks), coverage.excluded(vm, covering)
    return VmInfo(vm.name, vm.uuid, vm.host, names, tuple(uncovered), excluded=excluded)


def _covering(vm: Vm, schedules: Mapping[str, ScheduleRecord]) -> dict[int, set[str]]:
    """Return by disk the schedules that back it up, or receive it from another site's backups."""
    found: dict[int, set[str]] = {}
    for name, each in schedules.items():
        if each.backup or (each.standby and not each.promoted):
            others = [e for e in schedules.values() if e.backup == each.backup and not e.paused]
            for vdi in coverage.of_vm(vm, each, others if each.backup else ()):
                found.setdefault(vdi, set()).add(name)
    return found


def _schedule_gaps(
    vm: Vm, covering: Mapping[int, set[str]], schedules: Mapping[str, ScheduleRecord]
) -> Iterator[str]:
    if bare := coverage.left_out(vm, covering):
        yield f"no schedule backs up {some_of([disk.name for disk in bare])}"
    wanted = coverage.left_out(vm, covered=())
    if not (some := [covering[disk.id] for disk in wanted if disk.id in covering]):
        return
    if not (common := set.intersection(*some)):
        names = some_of(set.union(*some))
        yield f"its disks are in different schedules ({names}), so no backup has them all"
    elif all(schedules[name].paused for name in common):
        yield f"its schedule {some_of(common)} is paused"
