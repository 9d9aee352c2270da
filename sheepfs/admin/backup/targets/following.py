"""Giving a standby's disks the names of a catalogue, and deleting those that it reports deleted.

Always holds:
- A disk is recognized by what it is a copy of, not by its name. So a run that is killed between
  two renames leaves nothing that the next one cannot finish.
- An id that a rolled-back cluster has given to two disks counts only together with the name.
- A disk that is in use, or has changes that no backup has, is neither renamed nor deleted.
- A disk that a VM has lost stays until that VM's next set has arrived.
- A deleted disk stays in the trash for a week, since the catalogue may be forged.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from typing import Protocol

from sheepfs.admin.backup.targets import catalogue
from sheepfs.admin.backup.targets.catalogue import Catalogue
from sheepfs.admin.backup.targets.lineage import Lineage, original_of
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sets import is_shared, is_state, vm_of
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import is_temporary
from sheepfs.admin.disks import vdis
from sheepfs.admin.transfer import switching
from sheepfs.admin.transfer.access import Access, ImageInfo, free_name, with_suffix
from sheepfs.core.errors import ConflictError, VdiNotFoundError
from sheepfs.core.names import INTERNAL, folder_of
from sheepfs.runtime.feedback import note

DELETED_KEEP_S = 7 * 86400
_FORMER_NAME = INTERNAL + "replaced-name"
"""Attribute of a disk that a standby has renamed to make way for a namesake or a folder."""


class Steps(Protocol):
    """How a run keeps the disks apart (`sheepfs.admin.backup.schedules.outcome.Outcome`)."""

    def may_start(self, work: Hashable) -> bool:
        """Return False if an earlier run is still at work on this."""

    def step(self, what: str) -> AbstractContextManager[None]:
        """Record an error of the block instead of raising it."""


async def newest_points(repository: Repository) -> dict[str, Point]:
    """Return the newest point of each disk that exists, by its present name."""
    return (await catalogue.read(repository)).current


def name_aside(name: str, vdi: int) -> str:
    """Return the name for a disk that has to make way."""
    return with_suffix(name, f"replaced-{vdi}")


def former_name(disk: ImageInfo) -> str:
    """Return the name that a disk has given up to make way; empty if it has not."""
    name = disk.attributes.get(_FORMER_NAME, "")
    is_aside = any(disk.name == name_aside(path, disk.vdi) for path in _with_folders(name))
    return name if is_aside else ""


def clashes(name: str, other: str) -> bool:
    """Return whether two disks' names are equal, or one is a folder of the other."""
    return name == other or name.startswith(f"{other}/") or other.startswith(f"{name}/")


def _with_folders(name: str) -> Iterator[str]:
    while name:
        yield name
        name = folder_of(name)


async def free_path(access: Access, name: str) -> None:
    """Clear a name of what deleted disks have left: their snapshots, and empty folders."""
    for path in _with_folders(name):
        await free_name(access, path)
    await _delete_empty_folder(access, name)


async def _delete_empty_folder(access: Access, name: str) -> None:
    entries = access.connection.catalog.entries
    folders = [path for path, entry in await entries.all() if not entry.target]
    for folder in sorted(folders, reverse=True):
        if f"{folder}/".startswith(f"{name}/"):
            await entries.delete(folder)


class Follower:
    """Arranges the disks of a standby once, before they are updated.

    Args:
        matches: whether the standby covers a name.
    """

    def __init__(
        self, access: Access, repository: Repository, matches: Callable[[str], bool], steps: Steps
    ) -> None:
        self._access, self._repository = access, repository
        self._client = Client.over(access.connection)
        self._matches, self._steps = matches, steps
        self._named: dict[str, ImageInfo] = {}
        self._originals: dict[int, str] = {}
        self._copies: dict[str, list[ImageInfo]] = defaultdict(list)
        """The local disks, under their own `cluster/vdi` and under that of their original."""
        self._paired: dict[int, Point] = {}
        """The point that each local disk follows."""
        self._disks_with_id = Counter[str]()
        """How many disks of the catalogue have each `cluster/vdi`."""
        self._of_vm: dict[str, list[Point]] = defaultdict(list)
        """The points that each VM is to get."""
        self._kept: dict[int, tuple[ImageInfo, Point]] = {}
        """By id, the deleted disks that their VMs may still need, with their last points."""
        self._wanted: dict[str, Point] = {}
        self._deleted: list[Point] = []

    async def arrange(self, found: Catalogue, members: Collection[int]) -> dict[str, Point]:
        """Delete and rename disks. Return the points that can now be applied, by name.

        Args:
            members: disks that the standby has updated, even if their names no longer match.
        """
        await self._load(members)
        self._disks_with_id.update(disk.point.disk for disk in found.disks)
        continues = {disk.point.disk: disk.point.continues for disk in found.disks}
        self._pair(found, continues)
        wanted = {
            name: point
            for name, point in found.current.items()
            if point.cluster != self._access.cluster
        }
        self._wanted, self._deleted = dict(wanted), [disk.point for disk in found.deleted]
        for name, point in wanted.items():
            if vm_of(point) and self._matches(name):
                self._of_vm[vm_of(point)].append(point)
        kept = {point.disk for point in (*found.current.values(), *found.displaced)}
        for point, deleted_by, _ in reversed(found.deleted):
            # Its own report may be outdated: the disk may have left the trash since.
            if deleted_by - {self._access.cluster}:
                for disk in self._unpaired(_ancestry(point, continues, kept), point.name):
                    if is_shared(point) or (vm_of(point) in self._of_vm and not is_state(point)):
                        self._kept[disk.vdi] = disk, point
                    else:
                        await self._delete(disk, point)
        await self._rename_all(wanted)
        for name, disk in self._named.items():
            if (followed := self._paired.get(disk.vdi)) and followed.name != name:
                # It could not be renamed. Neither fetch it again, nor write another disk over it.
                wanted.pop(followed.name, None)
                wanted.pop(name, None)
        return {name: point for name, point in wanted.items() if self._matches(name)}

    async def delete_replaced(self, applied: Collection[str]) -> list[str]:
        """After the updates, delete the disks whose VMs are whole without them, or have ended.

        Args:
            applied: the names of the disks that are up to date.

        Returns:
            The names of the state disks of the VMs that have ended.
        """
        ended = {vm for vm, points in self._of_vm.items() if self._has_ended(points, applied)}
        for disk, last in self._kept.values():
            # A shared disk does not record which VMs had it.
            vms = self._of_vm.keys() if is_shared(last) else [vm_of(last)]
            points = [point for vm in vms for point in self._of_vm[vm]]
            data = [point for point in points if not is_state(point)]
            # If only its state disk is left, the VM's new disks may not be in the target yet.
            is_whole = all(p.name in applied and not _needs(p, last) for p in data or points)
            if is_whole or vm_of(last) in ended:
                with suppress(VdiNotFoundError):
                    await self._delete(await self._access.find_again(disk), last)
        return [state.name for vm in ended for state in self._of_vm[vm]]

    def _has_ended(self, points: Sequence[Point], applied: Collection[str]) -> bool:
        """Return whether a VM has lost all its disks, and the name of one to another whole set.

        A point that records no set proves nothing: it may be of a new disk of the same VM.
        """
        if not all(map(is_state, points)):
            return False
        lost = [last.name for last in self._deleted if _needs(points[0], last)]
        wanted = self._wanted.values()
        ready = {
            (p.cluster, p.vdi) for p in wanted if p.name in applied or not self._matches(p.name)
        }
        return any(
            all((heir.cluster, vdi) in ready for vdi in heir.vm_set.data_disks)
            for heir in wanted
            if heir.vm_set and any(clashes(heir.name, name) for name in lost)
        )

    async def _load(self, members: Collection[int]) -> None:
        access = self._access
        # Of several copies of one disk, the standby's own comes first.
        for each in sorted(await vdis.list_all(self._client), key=lambda d: d.id not in members):
            if (self._matches(each.name) or each.id in members) and not is_temporary(
                each.name, each.record
            ):
                with suppress(VdiNotFoundError):
                    disk = self._named[each.name] = await access.find(each.name)
                    self._copies[f"{access.cluster}/{disk.vdi}"].append(disk)
                    if original := original_of(access, await access.snapshots(disk)):
                        self._originals[disk.vdi] = original
                        self._copies[original].append(disk)

    def _pair(self, found: Catalogue, continues: dict[str, str]) -> None:
        """Find the local disk for each current one: its copy, or else a copy of an ancestor."""
        waiting = list(found.current.values())
        alive = {point.disk for point in (*waiting, *found.displaced)}
        rules: list[Callable[[Point], list[ImageInfo]]] = [
            lambda p: [d for d in self._unpaired([p.disk], p.name) if d.name == p.name],
            lambda p: self._unpaired([p.disk], p.name),
            lambda p: self._unpaired(_ancestry(p, continues, alive), p.name),
        ]
        for rule in rules:
            points, waiting = waiting, []
            for point in points:
                if disks := rule(point):
                    self._paired[disks[0].vdi] = point
                else:
                    waiting.append(point)

    def _unpaired(self, originals: Iterable[str], name: str) -> list[ImageInfo]:
        disks = {
            disk.vdi: disk
            for original in originals
            for disk in self._copies.get(original, ())
            if self._disks_with_id[original] <= 1 or disk.name == name
        }
        return [d for d in disks.values() if d.vdi not in self._paired and d.name in self._named]

    async def _check_unchanged(self, disk: ImageInfo, point: Point, event: str) -> None:
        """Raise ConflictError if a disk has changes of its own, or HeldElsewhereError."""
        await switching.settle(self._access, disk)
        await self._client.catalog.claims.check_not_open(disk.name, disk.vdi)
        lineage = Lineage(self._access, self._repository, point)
        async with self._access.open(disk.name) as volume:
            await volume.attach()
            if not (await lineage.is_as_restored(disk) or await lineage.is_behind(disk)):
                raise ConflictError(
                    f"{disk.name} was changed at both sites: here it was written to, and at the"
                    f" other site {event}"
                )

    async def _delete(self, disk: ImageInfo, point: Point) -> None:
        if not (self._matches(former_name(disk) or disk.name) and self._steps.may_start(disk.name)):
            return
        with self._steps.step(disk.name):
            await self._check_unchanged(disk, point, "deleted. Clone it if need be, and delete it")
            taken = await self._access.snapshots(disk)
            own = [each for each in taken if each.is_marked(switching.UPDATED)]
            await vdis.delete(
                self._client, disk.vdi, keep_s=DELETED_KEEP_S, with_snapshots=own == taken
            )
            self._named.pop(disk.name, None)
            for each in own:
                await self._access.delete_snapshot(each, DELETED_KEEP_S)
            note(f"{disk.name} was deleted at the other site, and is now in the trash")

    async def _rename_all(self, wanted: dict[str, Point]) -> None:
        moves: dict[int, str] = {}
        for name, disk in self._named.items():
            point = self._paired.get(disk.vdi)
            if point is None or point.name == name or point.name not in wanted:
                continue
            if self._steps.may_start(name) and self._steps.may_start(point.name):
                with self._steps.step(name):
                    event = f"renamed. Rename it to {point.name} here too"
                    await self._check_unchanged(disk, point, event)
                    moves[disk.vdi] = point.name
        leaving = {*moves, *self._kept}
        # First clear the names, because renames may form a circle.
        for name, point in wanted.items():
            other = self._named.get(name)
            if not other or not (other.vdi in leaving or self._is_displaced(other, point)):
                continue
            if self._steps.may_start(name):
                with self._steps.step(name):
                    if other.vdi not in moves:
                        await self._check_unchanged(other, point, "replaced. Rename it here")
                    await self._move_aside(other)
        for name in sorted({*filter(self._matches, wanted), *moves.values()} - self._named.keys()):
            with self._steps.step(name):
                await self._clear_path(name, leaving)
        for disk in [each for each in self._named.values() if each.vdi in moves]:
            with self._steps.step(moves[disk.vdi]):
                await self._rename(disk, moves[disk.vdi])

    async def _clear_path(self, name: str, moving: Collection[int]) -> None:
        """Let a folder take the former name of a disk, or a disk that of a folder.

        Only disks that are to be renamed or deleted are moved aside, and only empty folders
        are removed.
        """
        entries, parent = self._client.catalog.entries, name
        while parent := folder_of(parent):
            if (disk := self._named.get(parent)) and disk.vdi in moving:
                await self._move_aside(disk)
            await free_name(self._access, parent)
        if await entries.get(name) is None:
            return
        for disk in list(self._named.values()):
            if disk.name.startswith(f"{name}/") and disk.vdi in moving:
                await self._move_aside(disk, out_of=name)
        await _delete_empty_folder(self._access, name)

    def _is_displaced(self, disk: ImageInfo, point: Point) -> bool:
        """Return whether a disk is a copy of another disk of the point's cluster, of unknown fate.

        The catalogue of the run that has reused the name may be yet to come.
        """
        original = self._originals.get(disk.vdi, "")
        # Earlier versions did not record what a disk continues.
        own = f"{self._access.cluster}/{disk.vdi}"
        is_ancestor = not point.continues and {original, own} & point.versions.keys()
        is_of_cluster = original.startswith(f"{point.cluster}/")
        return is_of_cluster and not is_ancestor and disk.vdi not in self._paired

    async def _move_aside(self, disk: ImageInfo, out_of: str = "") -> None:
        mark = {_FORMER_NAME: former_name(disk) or disk.name}
        await self._client.catalog.vdis.update(
            disk.vdi, lambda old: replace(old, attributes=old.attributes | mark)
        )
        await self._rename(disk, name_aside(out_of or disk.name, disk.vdi))

    async def _rename(self, disk: ImageInfo, name: str) -> None:
        await free_name(self._access, name)
        await vdis.rename(self._client, disk.vdi, name)
        self._named[name] = replace(self._named.pop(disk.name), name=name)
        note(f"{disk.name} is now {name}")


def _needs(point: Point, other: Point) -> bool:
    """Return whether a point's set includes the disk of another point."""
    disks = point.vm_set.disks if point.vm_set else ()
    return point.cluster == other.cluster and other.vdi in disks


def _ancestry(point: Point, continues: dict[str, str], alive: Collection[str]) -> Iterator[str]:
    """Yield a point's disk and those that it continues, up to one that still exists itself."""
    disk, seen = point.disk, {""}
    while disk not in seen and (disk == point.disk or disk not in alive):
        yield disk
        seen.add(disk)
        disk = continues.get(disk, "")
