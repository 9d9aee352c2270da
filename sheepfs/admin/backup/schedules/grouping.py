"""Which disks a run snapshots together, and which set each of them records. Pure.

Source: docs/internals/finding-vms.md.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from sheepfs.admin.backup.schedules import coverage, unfinished
from sheepfs.admin.backup.schedules.discovery import Found, Vm
from sheepfs.admin.backup.schedules.records import ScheduleRecord
from sheepfs.admin.backup.schedules.taking import MAX_GROUP, split
from sheepfs.admin.base.records import VdiInfo
from sheepfs.metadata.vm_sets import VmSet


@dataclass(frozen=True, slots=True)
class Group:
    """The disks of one set that are to be snapshotted."""

    disks: tuple[VdiInfo, ...]
    vm_set: VmSet
    """Each attempt gives it a new id."""
    holder: str
    """The mount that uses them; empty if they are free."""
    vm: Vm | None = None
    is_recorded: bool = True
    """False if its snapshots are to record no set."""

    def with_state(self, state: VdiInfo | None, *, is_old: bool = False) -> Group:
        """Return it with its VM's state disk, if there is one."""
        if state is None:
            return self
        vm_set = replace(
            self.vm_set, disks=(*self.vm_set.disks, state.id), state=state.id, has_old_state=is_old
        )
        if unfinished.among([state]):
            # Some disks may not be restored yet. As an ordinary member, which the run skips, the
            # state disk keeps this set incomplete.
            vm_set = replace(vm_set, state=0)
        return replace(self, disks=(*self.disks, state), vm_set=vm_set)

    def only(self, ids: Collection[int]) -> Group:
        """Return it with fewer disks to snapshot. Its set still lists all."""
        return replace(self, disks=tuple(disk for disk in self.disks if disk.id in ids))


def disks_of(groups: Iterable[Group]) -> list[VdiInfo]:
    """Return the disks of some groups."""
    return [disk for group in groups for disk in group.disks]


def sets_of(groups: Iterable[Group]) -> dict[int, VmSet]:
    """Return the set of each disk of some groups, by the disk's id."""
    return {disk.id: group.vm_set for group in groups for disk in group.disks}


def is_too_large(vm: Vm, covered: Collection[int]) -> bool:
    """Return whether one transaction cannot take these disks of a VM, and its state disk."""
    own = [disk for disk in vm.disks if disk.id in covered and disk.id not in vm.shared]
    return len(own) + bool(vm.state or vm.local_id) > MAX_GROUP


def plan(
    covered: Sequence[VdiInfo],
    found: Found,
    users: Mapping[int, str],
    others: Sequence[ScheduleRecord] = (),
    troubled: Collection[int] = (),
    run: str = "",
) -> list[Group]:
    """Divide disks into sets, still without state disks.

    Args:
        users: the mount that holds each disk.
        others: the other schedules that back up to the same target.
        troubled: the disks that will probably fail. Unless their VM is known, they get a set of
            their own.
        run: the value of `VmSet.run`; empty: a new one.
    """
    left, groups = {disk.id: disk for disk in covered}, []
    all_ids, run = set(left), run or secrets.token_hex(8)
    shared = {vdi for vm in found.vms for vdi in vm.shared if vdi in left}
    written = {vdi for vm in found.vms for vdi in vm.written if vdi in shared}
    for vm in found.vms:
        if coverage.has_set(vm, all_ids):
            # If all its disks are shared, only its state disk records the set.
            disks = tuple(left.pop(d.id) for d in vm.disks if d.id in left and d.id not in shared)
            holder = next((users[disk.id] for disk in disks if disk.id in users), "")
            vm_set = replace(_set_of(vm, all_ids, written, others), run=run)
            groups.append(Group(disks, vm_set, holder, vm))
    for vdi in sorted(shared):
        vm_set = VmSet((vdi,), run=run, shared=(vdi,))
        groups.append(Group((left.pop(vdi),), vm_set, users.get(vdi, "")))
    for holder, together in _without_vm(left, found.last_sets, users):
        for part in split(together):
            ids = {disk.id for disk in part}
            for some in filter(None, (ids.difference(troubled), ids.intersection(troubled))):
                vm_set = VmSet(tuple(sorted(some)), left_out=tuple(sorted(ids - some)))
                groups.append(Group(tuple(part), vm_set, holder).only(some))
    return groups


def _set_of(
    vm: Vm, covered: set[int], written: set[int], others: Sequence[ScheduleRecord]
) -> VmSet:
    """Return a VM's set. `written` has the shared disks to which any VM writes."""
    ids = {disk.id for disk in vm.disks if disk.id in covered} - vm.shared
    shared = tuple(sorted(vm.shared & covered))
    theirs = (coverage.of_vm(vm, each) - vm.shared for each in others)
    # Otherwise a restore would prefer this newer set to one that has more of the VM.
    listed = ids.union(*(more for more in theirs if more > ids))
    present = listed.union(shared)
    chains = (device.disks for device in vm.devices if device.disks[1:])
    return VmSet(
        tuple(sorted(listed)),
        vm.name,
        vm.uuid,
        vm.host,
        left_out=(*(disk.id for disk in coverage.left_out(vm, present)), *shared),
        shared=shared,
        shared_written=tuple(vdi for vdi in shared if vdi in written),
        chains=tuple(dict.fromkeys(chains)),
        gaps=vm.gaps_to_record,
        excluded=coverage.excluded(vm, present),
        names=tuple((disk.id, disk.name) for disk in vm.disks),
    )


def _without_vm(
    disks: Mapping[int, VdiInfo], last: Mapping[int, VmSet], users: Mapping[int, str]
) -> Iterator[tuple[str, list[VdiInfo]]]:
    """Group disks by their mount. A free disk stays with the disks of its last set."""
    former = {(*last[v].disks, *last[v].left_out) for v in disks if v in last and not last[v].vm}
    roots = _connect([vdi for vdi in ids if vdi in disks] for ids in former)
    holders = {roots.get(vdi, vdi): users[vdi] for vdi in disks if vdi in users}
    groups: dict[tuple[str, int], list[VdiInfo]] = defaultdict(list)
    for vdi, disk in disks.items():
        root = roots.get(vdi, vdi)
        holder = users.get(vdi) or holders.get(root, "")
        groups[holder, 0 if holder else root].append(disk)
    for (holder, _), its in groups.items():
        yield holder, sorted(its, key=lambda disk: disk.name)


def _connect(links: Iterable[Collection[int]]) -> dict[int, int]:
    """Map each id to the lowest id to which it is linked, directly or through others."""
    components: dict[int, frozenset[int]] = {}
    for ids in links:
        merged = frozenset(ids).union(*{components[vdi] for vdi in ids if vdi in components})
        components |= dict.fromkeys(merged, merged)
    lowest = {component: min(component) for component in set(components.values())}
    return {vdi: lowest[component] for vdi, component in components.items()}


def related(groups: Sequence[Group]) -> list[list[Group]]:
    """Join the groups that share disks, where one transaction can take them.

    If it cannot, only those stay together whose shared disks are written. A template is the same
    at every instant.
    """
    joined = []
    for family in _linked(groups, lambda vm_set: vm_set.shared):
        parts = [family] if _fits(family) else _linked(family, lambda each: each.shared_written)
        for part in parts:
            if _fits(part):
                holder = max(group.holder for group in part)
                joined.append([replace(group, holder=holder) for group in part])
            else:
                joined += [[group] for group in part]
    return joined


def _linked(groups: Sequence[Group], links: Callable[[VmSet], Sequence[int]]) -> list[list[Group]]:
    """Divide groups into those that are connected by the disks that `links` returns."""
    # A negative number stands for each group, as it may have no disk of its own.
    ids = [(~n, *group.vm_set.disks, *links(group.vm_set)) for n, group in enumerate(groups)]
    roots = _connect(ids)
    families: dict[int, list[Group]] = defaultdict(list)
    for number, group in enumerate(groups):
        families[roots[~number]].append(group)
    return list(families.values())


def _fits(family: Sequence[Group]) -> bool:
    holders = {group.holder for group in family} - {""}
    with_states = len(disks_of(family)) + sum(bool(group.vm) for group in family)
    return len(holders) <= 1 and with_states <= MAX_GROUP


def batched(families: Sequence[list[Group]], most: int) -> list[list[Group]]:
    """Join neighbours of `related` into batches of up to `most` disks; larger ones stay alone."""
    batches: list[list[Group]] = []
    for family in families:
        if not batches or len(disks_of([*batches[-1], *family])) > most:
            batches.append([])
        batches[-1] += family
    return batches
