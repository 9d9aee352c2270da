"""What a restore would do to other VMs, and to overlays that no VM uses.

Always holds: this is judged before anything is written.
Source: docs/reference/backup-rules.md.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from sheepfs.admin.backup.schedules.discovery import Vm
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.vms import overlays, saved
from sheepfs.admin.backup.vms.census import Census, written_sources
from sheepfs.admin.base.names import is_data_disk
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.base.text import command, some_of
from sheepfs.admin.hypervisor.vm_archive import Archive
from sheepfs.admin.transfer.access import Access, image_info
from sheepfs.core.errors import VdiExistsError
from sheepfs.metadata.vm_sets import VmSet

_COPY = "restore a copy with --name"


@dataclass(frozen=True, slots=True)
class Changes:
    """What a restore is about to do, by the names that the disks have here."""

    points: Mapping[str, Point]
    """All the VM's disks."""
    replaced: Collection[str] = ()
    created: Collection[str] = ()
    taken_over: Collection[str] = ()
    """They stay as they are. But the restored VM will write to them, and does not do so now."""
    shared: Collection[str] = ()
    """Other VMs used them too at the time of the backup."""


class Bystanders:
    """Checks one restore.

    Args:
        disks: all that the cluster has.
    """

    def __init__(
        self,
        access: Access,
        repository: Repository,
        census: Census,
        disks: Sequence[VdiInfo],
        changes: Changes,
    ) -> None:
        self._access = access
        self._repository = repository
        self._census = census
        self._disks = {disk.name: disk for disk in disks if is_data_disk(disk.name, disk.record)}
        self._changes = changes

    async def check(self, archive: Archive | None) -> list[str]:
        """Return warnings. Raises VdiExistsError if the restore changes what another VM reads."""
        changes = self._changes
        for name in (*changes.replaced, *changes.taken_over):
            if name in self._disks and (users := self._census.users_of(self._disks[name].id)):
                raise self._refusal(name, users)
        touched = [*changes.replaced, *changes.taken_over, *changes.created]
        if not touched:
            return []
        mounts = overlays.known_mounts(self._disks.values(), archive)
        names = {*self._disks, *changes.points}
        by_base = await overlays.read(self._access, self._undescribed(), names, mounts)
        warnings = []
        private = _written_names(archive).difference(changes.shared)
        for name in touched:
            waiting = self._waiting_for(name, mounts, is_private=name in private)
            warnings += await self._check_overlays(name, overlays.above(by_base, name), waiting)
        if changes.replaced:
            warnings += [
                f"the VMs of {host} are unknown, so check that none of them uses"
                f" {some_of(changes.replaced)} ({why})"
                for host, why in self._census.found.silent.items()
            ]
        return warnings

    async def _check_overlays(
        self, name: str, its: Sequence[VdiInfo], waiting: Sequence[Vm]
    ) -> list[str]:
        """Judge a disk's overlays, and the VMs that miss it. Return warnings."""
        for vm in waiting:
            # A definition can name a missing file too, not only a header.
            is_unseen = not any(each in vm.disks for each in its)
            if is_unseen and not await self._expects(vm.disks, name):
                raise self._refusal(name, [vm])
        return [
            await self._judge_overlay(overlay, name)
            for overlay in its
            if overlay.name not in self._changes.points and not await self._expects([overlay], name)
        ]

    def _waiting_for(self, name: str, mounts: Collection[str], *, is_private: bool) -> list[Vm]:
        """Return the other VMs whose hosts miss a file that this restore creates."""
        if name not in self._changes.created:
            return []
        vms = list(self._census.others)
        # If the hosts have outlived the cluster, one of the VMs that share a disk must come first.
        if is_private:
            vms += self._census.without_disks()
        paths = {f"{mount}/{name}" for mount in mounts}
        return [vm for vm in vms if any(paths.intersection(each.missing) for each in vm.devices)]

    def _undescribed(self) -> list[VdiInfo]:
        """Return the disks whose headers may name something that no host has told of."""
        described = {
            vdi
            for vm in self._census.others
            for device in vm.devices
            if vm.is_reported and not device.gap
            for vdi in device.disks
        }
        return [disk for disk in self._disks.values() if disk.id not in described]

    async def _judge_overlay(self, overlay: VdiInfo, base: str) -> str:
        """Return the warning about an overlay that becomes invalid, if no other VM can need it."""
        if users := self._census.users_of(overlay.id):
            raise self._refusal(base, users)
        what = f"{overlay.name} depends on {base}"
        if any(disk.id == overlay.id for vm in self._census.own for disk in vm.disks):
            return (
                f"{what}, and is invalid after this restore. Do not start {self._census.name} with"
                " it: run sheepctl vm define first, and then delete the overlay"
            )
        if silent := self._census.found.silent:
            raise VdiExistsError(
                f"{what}, and a VM on {some_of(silent)} may use it ({min(silent.values())})."
                f" Nothing was changed. Delete the overlay if no VM needs it, or {_COPY}"
            )
        if not await self._is_leftover(overlay, base):
            # A host whose VMs are all stopped holds no disk, so it is not even known to be silent.
            raise VdiExistsError(
                f"{what}, and a stopped VM on a host without sheepfs-scheduler may use it. Nothing"
                f" was changed. Delete the overlay if no VM needs it, or {_COPY}"
            )
        return f"{what}, and is invalid after this restore. No known VM uses it: delete it"

    async def _is_leftover(self, overlay: VdiInfo, base: str) -> bool:
        """Return whether an overlay is invalid already, or was this VM's in some backup."""
        if (disk := self._disks.get(base)) is None:
            return True
        # As after `virsh blockcommit`. The time alone is too coarse: it can be seconds ahead.
        if self._census.is_written_by_own(disk.id) and disk.modified > overlay.created:
            return True
        taken = await self._access.snapshots(image_info(overlay))
        sets = filter(None, (VmSet.of(each.attributes) for each in taken))
        return any(each.vm_key in (*self._census.uuids, self._census.name) for each in sets)

    async def _expects(self, disks: Sequence[VdiInfo], name: str) -> bool:
        """Return whether a missing disk returns as it was when these disks were last backed up.

        Creating it then mends their VM. That is how a template returns after its linked clones.
        """
        if name not in self._changes.created:
            return False
        point = self._changes.points[name]
        taken = [each for disk in disks for each in await self._access.snapshots(image_info(disk))]
        tags = [each.tag for each in sorted(taken, key=lambda each: -each.snapshot)]
        if not tags or tags[0] == point.tag:
            return bool(tags)
        # The snapshots of one run have one tag, and a restore keeps it.
        points = await saved.read_points(self._repository)
        by_tag = {each.tag: each.id for each in points if each.name == name}
        last = next((by_tag[tag] for tag in tags if tag in by_tag), None)
        if last is None or last == point.id:
            return last is not None
        then = await self._repository.point(last)
        return point.digests is not None and (then.size, then.digest) == (point.size, point.digest)

    def _refusal(self, name: str, users: Sequence[Vm]) -> VdiExistsError:
        changes, called = self._changes, some_of(self._census.called(users))
        who = f"the VMs {called} use" if users[1:] else f"the VM {called} uses"
        alone = command("sheepctl backup restore", self._repository.name, str(changes.points[name]))
        remedy = _COPY
        if name in changes.created:
            why = f"{who} {name}, which is missing, and may need other contents than this backup's"
            remedy = f"first bring back the right {name} with sheepctl backup restore, or {_COPY}"
        elif name in changes.taken_over:
            why = f"{who} {name}, to which the restored {self._census.name} would write"
        else:
            why = f"{who} {name}, which differs from this backup or is damaged"
            vdi = self._disks[name].id
            if name in changes.shared:
                force = "" if all(vdi in vm.written for vm in users) else " --force"
                remedy += (
                    ". If it is to go back for all its VMs, stop them, and first run:"
                    f" {alone} --overwrite{force}"
                )
        hints = "".join(map(self._hint_if_undefined, users))
        return VdiExistsError(f"{why}. Nothing was changed: {remedy}{hints}")

    def _hint_if_undefined(self, vm: Vm) -> str:
        """An undefined VM is remembered for as long as it has disks, so say which to delete."""
        own = [disk.name for disk in vm.disks if disk.id not in vm.shared]
        if vm.is_reported or vm.unsaved or vm.host not in self._census.found.answered:
            return ""
        if not own or any(name in self._changes.points for name in own):
            return ""
        return f". No host has {vm.name} defined now: if it is gone for good, delete {some_of(own)}"


def _written_names(archive: Archive | None) -> set[str]:
    """Return the names of the disks that a saved VM writes to, and expects to have for itself."""
    if archive is None:
        return set()
    written = written_sources(archive)
    return {disk.name for source, disk in archive.disks.items() if source in written}
