"""Which points make a whole VM. Pure.

Always holds: a set is complete by the points that are listed, never by a flag. So a run or a prune
that dies halfway leaves nothing to correct. It needs no state disk, whose failure must not cost a
VM its newest data.
Source: docs/internals/vm-sets.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace

from sheepfs.admin.backup.targets.points import Point, by_disk
from sheepfs.admin.base.text import moment
from sheepfs.metadata.vm_sets import VmSet, proxmox_vm
from sheepfs.runtime.units import format_duration

_Disk = tuple[str, int]
"""A point's `cluster` and `vdi`."""
_NAMED = 5


class Sets:
    """The sets among some points.

    Args:
        points: oldest first.
        deleted: the `Point.disk` of the disks that are known to be deleted.

    Attributes:
        disks: each disk's points, oldest first, with the sets that could be inferred.
        complete: the members of each complete set, oldest set first.
    """

    def __init__(self, points: Sequence[Point], deleted: Collection[str] = ()) -> None:
        inferred = _infer(points, deleted)
        points = [replace(p, vm_set=inferred[p.id]) if p.id in inferred else p for p in points]
        self.disks = by_disk(points)
        self._deleted = deleted
        self._newest = {(point.cluster, point.vdi): point for point in points}
        self._members: dict[tuple[str, str], dict[int, Point]] = defaultdict(dict)
        self._by_run: dict[tuple[str, str, int], list[Point]] = defaultdict(list)
        self._states: dict[str, list[Point]] = defaultdict(list)
        found: dict[tuple[str, str, str], Point] = {}
        for point in points:
            if vm_set := point.vm_set:
                self._members[point.cluster, vm_set.id][point.vdi] = point
                if is_state(point):
                    self._states[vm_set.vm_key].append(point)
                if vm_set.run:
                    self._by_run[point.cluster, vm_set.run, point.vdi].append(point)
                found.setdefault((point.cluster, vm_set.id, vm_set.vm_key), point)
        whole = [point for point in found.values() if not self.missing(point)]
        self.complete = [self.members(point) for point in whole]
        self._last_complete = {(point.cluster, vm_of(point)): point for point in whole}
        self._newest_fitting = {(p.cluster, p.vdi): p for p in points if self.fits(p)}

    def _listed(self, point: Point, vm_set: VmSet) -> dict[int, Point]:
        """Return the listed points of a point's set, by disk."""
        same_instant = self._members[point.cluster, vm_set.id]
        listed = {vdi: same_instant[vdi] for vdi in vm_set.disks if vdi in same_instant}
        for vdi in vm_set.shared:
            if vdi not in vm_set.disks and (
                of_run := self._by_run.get((point.cluster, vm_set.run, vdi))
            ):
                # A run's name is free again once its snapshots have expired.
                listed[vdi] = min(of_run, key=lambda each: abs(each.snapshot - point.snapshot))
        return listed

    def members(self, point: Point) -> list[Point]:
        """Return the listed points of a point's set, that of its own disk first."""
        listed = self._listed(point, point.vm_set) if point.vm_set else {}
        return [listed.pop(point.vdi, point), *listed.values()]

    def missing(self, point: Point) -> list[int]:
        """Return the ids of the disks that a point's set lacks, apart from its state disk."""
        if not point.vm_set:
            return []
        listed = self._listed(point, point.vm_set)
        return [vdi for vdi in point.vm_set.needed if vdi not in listed]

    def lacks_state(self, point: Point) -> bool:
        """Return whether a point's set has a state disk that has not reached the target."""
        if not (point.vm_set and point.vm_set.state):
            return False
        return point.vm_set.state not in self._members[point.cluster, point.vm_set.id]

    def fits(self, point: Point) -> bool:
        """Return whether a point's set lacks no disk that still belongs with the point's."""
        missing = self.missing(point)
        if missing and vm_of(point):
            return self.has_left_vm(point)
        return all(self._has_parted(point, vdi) for vdi in missing)

    def has_left_vm(self, point: Point) -> bool:
        """Return whether a later complete set shows that the VM no longer has the point's disk."""
        last = self._last_complete.get((point.cluster, vm_of(point)))
        if not (vm_of(point) and last and last.vm_set) or not _is_later(last, point):
            return False
        return point.vdi not in (*last.vm_set.disks, *last.vm_set.left_out)

    def _has_parted(self, point: Point, vdi: int) -> bool:
        """Return whether another disk was later snapshotted without the point's disk."""
        other = self._newest.get((point.cluster, vdi))
        if not (other and other.vm_set):
            return False
        return _is_later(other, point) and point.vdi not in other.vm_set.disks

    def _has_surely_parted(self, point: Point, vdi: int) -> bool:
        return self._has_parted(point, vdi) and _shows_siblings(self._newest[point.cluster, vdi])

    def best(self, points: Sequence[Point]) -> Point | None:
        """Return the newest point of one of `disks` that fits the other disks of its VM."""
        fitting = [point for point in reversed(points) if self.fits(point)]
        in_set = next((point for point in fitting if _shows_siblings(point)), None)
        if in_set and self._is_awaited(in_set):
            return in_set
        return fitting[0] if fitting else None

    def _is_awaited(self, point: Point) -> bool:
        """Return whether a sibling depends on this set, having no later point outside of sets."""
        if not (point.vm_set and vm_of(point)) or self.has_left_vm(point):
            return False
        others = set(point.vm_set.data_disks) - {point.vdi, *point.vm_set.shared}
        newest = (self._newest_fitting.get((point.cluster, vdi), point) for vdi in others)
        return any(_shows_siblings(each) and each.disk not in self._deleted for each in newest)

    def undecided(self) -> set[_Disk]:
        """Return the disks of which `best` needs all points. For the others, the newest does."""
        return {
            (point.cluster, vdi)
            for points in self.disks
            if not self.fits(points[-1])
            for point in points
            if point.vm_set
            for vdi in (*point.vm_set.disks, *point.vm_set.shared)
        }

    def kept(
        self, surplus: Callable[[list[Point]], list[Point]], ruled: Collection[Point]
    ) -> set[Point]:
        """Return the points that stay because retention counts complete sets too.

        Args:
            surplus: applies the rules to a series of points.
            ruled: the points to which the rules apply.
        """
        series: dict[tuple[str | int, ...], list[Point]] = defaultdict(list)
        for members in self.complete:
            own = [point for point in members if point in ruled]
            if own and vm_of(members[0]):
                series[own[0].cluster, vm_of(members[0])].append(own[0])
                if not self.lacks_state(members[0]):
                    series[own[0].cluster, vm_of(members[0]), "with state"].append(own[0])
            else:
                for point in own:
                    series[point.cluster, point.vdi].append(point)
        kept = {best for points in self.disks if (best := self.best(points)) and best in ruled}
        # A failing disk of no known VM gets sets of its own, but its last match may be needed.
        for best in list(kept):
            kept.update(each for each in self.members(best) if self._leaves_out(each, best.vdi))
        for points in series.values():
            for point in set(points) - set(surplus(points)):
                kept.update(self.members(point) if vm_of(point) else [point])
        return kept

    def states_of(self, points: Collection[Point]) -> set[Point]:
        """Return the points of state disks that a restore of these points' VMs would take."""
        found: set[Point] = set()
        for point in points:
            vm_set = point.vm_set
            if not (vm_set and vm_set.state) or point.vdi == vm_set.state:
                continue
            if own := self._members[point.cluster, vm_set.id].get(vm_set.state):
                found.add(own)
            elif earlier := [p for p in self._states[vm_set.vm_key] if p.id < point.id]:
                found.add(earlier[-1])
        return found

    def _leaves_out(self, point: Point, vdi: int) -> bool:
        """Return whether the newest set of a point's disk lacks a disk that belongs with it."""
        newest = self._newest[point.cluster, point.vdi].vm_set
        return newest is not None and vdi in newest.left_out

    def lacking(self, point: Point) -> str:
        """Name the disks that a point's set lacks."""
        names = []
        for vdi in self.missing(point):
            assert point.vm_set
            other = self._newest.get((point.cluster, vdi))
            names.append(other.name if other else point.vm_set.name_of(vdi))
        return _some(names)

    def mixtures(self, chosen: Sequence[Point]) -> Iterator[str]:
        """Yield a warning for each group of points that are one VM's, but not of one instant."""
        by_id = {(point.cluster, point.vdi): point for point in chosen}
        groups: dict[str, set[Point]] = defaultdict(set)
        for point in chosen:
            if vm_set := point.vm_set:
                if self.has_left_vm(point):
                    continue
                ids = (*vm_set.disks, *vm_set.left_out)
                ids = tuple(
                    vdi for vdi in ids if vm_set.vm or not self._has_surely_parted(point, vdi)
                )
                whose = f"of VM {vm_set.vm}" if vm_set.vm else f"snapshotted in set {vm_set.id}"
                # A shared disk of the same run has another set, but is the one that belongs here.
                apart = {each.id for each in self.members(point) if each.vdi in vm_set.left_out}
                siblings = filter(None, (by_id.get((point.cluster, vdi)) for vdi in ids))
                groups[whose].update(each for each in siblings if each.id not in apart)
            elif point.disk in self._deleted:
                continue
            elif vmid := proxmox_vm(point.name):
                groups[f"of VM {vmid}"].add(point)
            elif point.schedule:
                groups[f"of {point.schedule}, whose VMs are not recorded,"].add(point)
        for whose, points in groups.items():
            if any(map(self.lacks_state, points)):  # That has a warning of its own.
                points = {point for point in points if not is_state(point)}
            instants = {
                point.vm_set.id if point.vm_set else point.tag: str(point)
                for point in sorted(points, key=lambda point: point.id)
            }
            if len(instants) > 1:
                yield f"the disks {whose} are not of one instant: {_some([*instants.values()])}"


def complete_sets(points: Sequence[Point], deleted: Collection[str] = ()) -> list[list[Point]]:
    """Return the members of each complete set, oldest set first. See `Sets` for the arguments."""
    return Sets(points, deleted).complete


def vm_of(point: Point) -> str:
    """Return the key of a point's VM; empty if that is unknown."""
    return point.vm_set.vm_key if point.vm_set else ""


def is_state(point: Point) -> bool:
    """Return whether a point is of its set's state disk."""
    return point.vm_set is not None and point.vm_set.state == point.vdi


def is_shared(point: Point) -> bool:
    """Return whether several VMs used a point's disk."""
    return point.vm_set is not None and point.vdi in point.vm_set.shared


def old_state_warning(vm: str) -> str:
    """Return what to say about a VM whose disks come without the state of their instant."""
    return f"the definition and TPM state of {vm} are missing, or not of its disks' instant"


def going_back(point: Point, newest: float) -> str:
    """Return the warning that a VM gets this point's set, although it has a point of `newest`."""
    assert point.vm_set
    text = (
        f"VM {point.vm_set.vm} goes back to {moment(point.created)}, which is"
        f" {format_duration(newest - point.created)} before its newest backup"
    )
    if point.vm_set.id == _inferred_id(point.vm_set.vm, point.tag):
        text += (
            ". Its disks were guessed from their names, because earlier releases did not record"
            " them. If it no longer had the disk that later backups lack, restore the others by"
            " name with sheepctl backup restore"
        )
    return text


def _shows_siblings(point: Point) -> bool:
    """A manual backup that has found no VM records only the disks that somebody has named."""
    return point.vm_set is not None and bool(vm_of(point) or point.schedule)


def _inferred_id(vmid: str, tag: str) -> str:
    return f"{vmid}@{tag}"


def _infer(points: Sequence[Point], deleted: Collection[str]) -> dict[str, VmSet]:
    """Return, by their ids, the sets of the scheduled points of Proxmox guests that record none.

    A run must have all disks that the guest still has: a disk without early points may have lost
    them to retention, and need not be new.
    """
    guests: dict[tuple[str, str, str], list[Point]] = defaultdict(list)
    for own in by_disk(point for point in points if point.schedule and not point.vm_set):
        if (vmid := proxmox_vm(own[-1].name)) and "-fleece-" not in own[-1].name:
            for point in own:
                guests[point.cluster, point.schedule, vmid].append(point)
    inferred = {}
    for (_, _, vmid), own in guests.items():
        existing = {point.vdi for point in own if point.disk not in deleted}
        runs: dict[str, set[int]] = defaultdict(existing.copy)
        for point in own:
            runs[point.tag].add(point.vdi)
        for point in own:
            disks = tuple(sorted(runs[point.tag]))
            inferred[point.id] = VmSet(disks, vmid, id=_inferred_id(vmid, point.tag))
    return inferred


def _is_later(point: Point, other: Point) -> bool:
    """Snapshot ids go back with a cluster, and a slow disk's point is late: ask both."""
    return point.snapshot > other.snapshot and point.id > other.id


def _some(names: Sequence[str]) -> str:
    more = f" and {len(names) - _NAMED} more" if names[_NAMED:] else ""
    return ", ".join(names[:_NAMED]) + more
