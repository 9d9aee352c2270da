"""Which of a VM's disks a schedule covers. Pure.

Always holds: a schedule that names one file of a device covers that device whole. An overlay is
useless without its backing file, and a backing file lacks all that the guest has written since.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from sheepfs.admin.backup.schedules.discovery import Vm
from sheepfs.admin.backup.schedules.records import ScheduleRecord
from sheepfs.admin.base.records import VdiInfo
from sheepfs.metadata.vm_sets import proxmox_vm


def of_vm(vm: Vm, schedule: ScheduleRecord, others: Sequence[ScheduleRecord] = ()) -> set[int]:
    """Return the ids of those of a VM's disks that a schedule covers.

    Args:
        others: the schedules with the same target. A schedule that names only a shared template
            leaves a linked clone to them.
    """
    names = {disk.id: disk.name for disk in vm.disks}
    named = {vdi for vdi, name in names.items() if schedule.matches(name)}
    covered = set(named)
    for device in vm.devices:
        files = [vdi for vdi in device.disks if vdi in names]
        hits = named.intersection(files)
        is_only_template = hits <= vm.shared and hits.isdisjoint(device.written)
        if hits and not (is_only_template and any(e.matches(names[files[0]]) for e in others)):
            covered.update(files)
    return covered


def with_joined(
    named: Sequence[VdiInfo],
    vms: Sequence[Vm],
    schedule: ScheduleRecord,
    others: Sequence[ScheduleRecord] = (),
) -> list[VdiInfo]:
    """Return the disks that a schedule names, and then the other files of their devices."""
    disks = {disk.id: disk for disk in named}
    for vm in vms:
        if any(len(device.disks) > 1 for device in vm.devices):
            covered = of_vm(vm, schedule, others)
            disks |= {d.id: d for d in vm.disks if d.id in covered and d.id not in disks}
    return list(disks.values())


def has_set(vm: Vm, covered: Collection[int]) -> bool:
    """Return whether these disks give a VM a set. A template of another VM does not."""
    # Unless the overlay on that template is outside the cluster: only a set can tell of that gap.
    with_gaps = (each for each in vm.devices if each.gap and not each.is_excluded)
    giving = vm.written.union(*(device.disks for device in with_gaps))
    return any(
        disk.id not in vm.shared or disk.id in giving or proxmox_vm(disk.name) == vm.name
        for disk in vm.disks
        if disk.id in covered
    )


def left_out(vm: Vm, covered: Collection[int]) -> list[VdiInfo]:
    """Return a VM's disks that are neither covered nor excluded on purpose."""
    wanted = {vdi for device in vm.devices if not device.is_excluded for vdi in device.disks}
    unwanted = {vdi for device in vm.devices for vdi in device.disks} - wanted
    return [disk for disk in vm.disks if disk.id not in covered and disk.id not in unwanted]


def excluded(vm: Vm, covered: Collection[int]) -> tuple[str, ...]:
    """Describe the devices that these disks leave out because the administrator wants that."""
    names, texts = {disk.id: disk.name for disk in vm.disks}, []
    for device in vm.devices:
        if device.is_excluded:
            bare = [names[vdi] for vdi in device.disks if vdi in names and vdi not in covered]
            texts.append(f"{device.name}: {', '.join(bare)}" if bare else device.gap)
    return tuple(dict.fromkeys(filter(None, texts)))
