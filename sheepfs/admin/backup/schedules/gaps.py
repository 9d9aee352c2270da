"""Which data of VMs a run does not back up, and which hosts leave that unknown. Pure.

Always holds:
- A device that the administrator has excluded is no gap.
- A VM that has moved to disks outside its schedule stays a gap until something covers it again.
Source: docs/reference/schedule-rules.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from sheepfs.admin.backup.schedules import coverage, discovery
from sheepfs.admin.backup.schedules.discovery import Found, Vm
from sheepfs.admin.backup.schedules.outcome import Gaps
from sheepfs.admin.backup.schedules.records import ScheduleRecord
from sheepfs.admin.backup.state.vm_labels import repeated, vm_label
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.base.text import some_of
from sheepfs.core.names import INTERNAL, MADE_BY, ORDER
from sheepfs.metadata.vm_sets import VmSet

MAX_TEXT = 1000
"""Characters for the gaps of one VM."""
PLATFORM_MARKS = (ORDER, INTERNAL + "ebs")
"""Attributes of the volumes of Kubernetes and of the EBS service. Their hosts need no scheduler."""


def find(
    name: str,
    schedules: Mapping[str, ScheduleRecord],
    found: Found,
    covered: Sequence[VdiInfo],
    taken: Sequence[SnapshotInfo] = (),
    strayed: Mapping[str, str] | None = None,
) -> Gaps:
    """Return the gaps of a run of the schedule `name`.

    Args:
        schedules: all of them, by name.
        covered: the disks that the run backs up, with those that have joined.
        taken: at least the schedule's earlier snapshots.
        strayed: as the previous run has recorded it.
    """
    if not schedules[name].backup:
        return Gaps()
    run = _Run(name, schedules, {disk.id for disk in covered}, taken, strayed or {})
    vms = {vm.key: vm for vm in (*found.vms, *found.outside)}
    ambiguous = repeated(vm.name for vm in vms.values())
    gaps = Gaps()
    for vm in vms.values():
        texts = []
        if coverage.has_set(vm, run.covered):
            # A VM that cannot be asked keeps the gaps of its last set. One that is gone has none.
            texts = run.lacking(vm) if vm.is_reported or vm.unsaved else []
        elif vm.is_reported and (former := run.former_disks(vm)) and (texts := run.bare(vm)):
            texts.insert(0, "it no longer uses the disks that the schedule backed up")
            gaps.strayed[vm.key] = " ".join([vm.host, *map(str, former)])
        if texts:
            gaps.vms[vm_label(vm.name, vm.uuid, ambiguous)] = _join(texts)
    for key, noted in run.strayed.items():
        # While its host does not answer, the VM is probably still there.
        if _host_of(noted) not in found.answered and not (key in vms and vms[key].is_reported):
            gaps.strayed[key] = noted
    if found.silent:
        _add_silent_hosts(gaps, found, covered)
    return gaps


@dataclass(frozen=True)
class _Run:
    """The arguments of `find`, and what they say about one VM."""

    name: str
    schedules: Mapping[str, ScheduleRecord]
    covered: set[int]
    taken: Sequence[SnapshotInfo]
    strayed: Mapping[str, str]

    def lacking(self, vm: Vm) -> list[str]:
        """Describe what the set of a VM lacks."""
        if not coverage.left_out(vm, self.covered):
            return list(vm.gaps)
        others = self._covered_by_others(vm)
        own = self.covered.intersection(disk.id for disk in vm.disks)
        present = set(own)
        # The schedule may be there only for the devices that the VM's main schedule excludes.
        is_side_schedule = own.isdisjoint(disk.id for disk in coverage.left_out(vm, ()))
        for name, ids in others.items():
            # The set lists those of a schedule that sends more of the VM to the same target.
            is_same_target = self.schedules[name].backup == self.schedules[self.name].backup
            if is_side_schedule or (is_same_target and ids - vm.shared >= own - vm.shared):
                present |= ids
        return [*vm.gaps, *_describe(vm, coverage.left_out(vm, present), others)]

    def bare(self, vm: Vm) -> list[str]:
        """Describe what a VM without a set has, unless another schedule has taken it over."""
        if any(coverage.has_set(vm, ids) for ids in self._covered_by_others(vm).values()):
            return []
        return [*vm.gaps, *_describe(vm, coverage.left_out(vm, self.covered), {})]

    def former_disks(self, vm: Vm) -> list[int]:
        """Return the schedule's disks that a VM without a set has stopped using."""
        if vm.key in self.strayed:
            former = [int(vdi) for vdi in self.strayed[vm.key].split(" ")[1:]]
        else:
            last, schedule = self._last_sets.get(vm.key, VmSet(())), self.schedules[self.name]
            # A disk that has been deleted since is not covered, but its name still matches.
            former = [
                vdi
                for vdi in last.data_disks
                if vdi in self.covered or schedule.matches(last.name_of(vdi))
            ]
        if not vm.disks:
            # Deleting its last disk here is how a VM leaves the cluster for good.
            return [vdi for vdi in former if vdi in self.covered]
        in_use = {disk.id for disk in vm.disks}
        return [vdi for vdi in former if vdi not in in_use]

    @cached_property
    def _last_sets(self) -> dict[str, VmSet]:
        """By VM. Only the schedule's own count, as another may have run since the VM's change."""
        own = [
            each
            for each in self.taken
            if each.record.attributes.get(MADE_BY) == f"{self.name}/{each.tag}"
        ]
        return {each.vm_key: each for each in reversed(discovery.last_sets(own).values())}

    def _covered_by_others(self, vm: Vm) -> dict[str, set[int]]:
        """Return which of a VM's disks each other active schedule backs up."""
        return {
            name: coverage.of_vm(vm, schedule)
            for name, schedule in self.schedules.items()
            if name != self.name and schedule.backup and not schedule.paused
        }


def _describe(
    vm: Vm, disks: Sequence[VdiInfo], others: Mapping[str, Collection[int]]
) -> Iterator[str]:
    """Yield a sentence for each disk that a run leaves out, with the name of its device."""
    for disk in disks:
        devices = [each.name for each in vm.devices if each.name and disk.id in each.disks]
        subject = f"{disk.name} of device {devices[0]}" if devices else disk.name
        if names := [name for name, ids in others.items() if disk.id in ids]:
            yield f"{subject} is backed up at another instant, by schedule {some_of(names)}"
        else:
            yield f"{subject} is in no backup schedule that is active"


def _join(texts: Sequence[str]) -> str:
    """Join as many of a VM's gaps as fit, and count the rest."""
    shown = [texts[0][:MAX_TEXT]]
    for text in texts[1:]:
        if len("; ".join([*shown, text])) > MAX_TEXT:
            return "; ".join([*shown, f"and {len(texts) - len(shown)} more of its devices"])
        shown.append(text)
    return "; ".join(shown)


def _add_silent_hosts(gaps: Gaps, found: Found, covered: Sequence[VdiInfo]) -> None:
    """Add the silent hosts that hold covered disks, or that last had a covered VM."""
    disks = [disk for disk in covered if not _is_platform_volume(disk)]
    ids = {disk.id for disk in disks}
    vms = [vm for vm in found.vms if coverage.has_set(vm, ids)]
    known = {(vm.host, disk.id) for vm in vms for disk in vm.disks}
    unexplained: dict[str, list[str]] = defaultdict(list)
    for disk in disks:
        holder = disk.held_by or ""
        host, is_mount = holder.partition(":")[0], ":/" in holder
        if is_mount and host in found.silent and (host, disk.id) not in known:
            unexplained[host].append(disk.name)
    hosts = {*unexplained, *(vm.host for vm in vms), *map(_host_of, gaps.strayed.values())}
    gaps.silent_hosts.update({host: why for host, why in found.silent.items() if host in hosts})
    gaps.unexplained.update({host: some_of(names, 3) for host, names in unexplained.items()})


def _host_of(noted: str) -> str:
    """Return the host in a value of `RunRecord.strayed`."""
    return noted.partition(" ")[0]


def _is_platform_volume(disk: VdiInfo) -> bool:
    return any(mark in disk.record.attributes for mark in PLATFORM_MARKS)
