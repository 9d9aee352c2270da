"""Which guests of Proxmox VE there are, and which of the cluster's disks each has. Pure.

A host says what its guests have. The folders `images/VMID` and the last sets decide only about the
disks that no host mentions.
Source: docs/internals/finding-vms.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.hypervisor.sightings import Sighting
from sheepfs.core.names import folder_of
from sheepfs.metadata.vm_sets import VmSet, proxmox_vm


@dataclass(slots=True)
class Guest:
    """A VM or a container, before it has a key."""

    vmid: str
    host: str
    seen: Sighting | None = None
    """None if no host reports it."""
    disks: list[VdiInfo] = field(default_factory=list)
    former: VmSet | None = None
    """The newest set of this VMID that has one of its `own` disks."""

    @property
    def uuid(self) -> str:
        """The one in its configuration; empty if it has none, or if that is unknown."""
        return self.seen.guest_uuid if self.seen else ""

    @property
    def own(self) -> list[VdiInfo]:
        """The disks that a later guest with its VMID would not have.

        That guest may use the same template or CD, and it finds what was left in the folder.
        """
        devices = self.seen.all_devices() if self.seen else []
        named = [disk for disk in self.disks if any(d.name and disk.id in d.disks for d in devices)]
        in_folder = [disk for disk in named or self.disks if proxmox_vm(disk.name) == self.vmid]
        written = [disk for disk in named if self.seen and disk.id in self.seen.written]
        return in_folder or written or [disk for disk in self.disks if disk not in named]


def holder_of(disks: Iterable[VdiInfo]) -> str:
    """Return the host whose mount holds any of these disks. A tool's brief hold does not count."""
    owners = (disk.held_by or "" for disk in disks)
    return next((owner.partition(":")[0] for owner in owners if ":/" in owner), "")


class GuestFinder:
    """Finds the guests.

    Args:
        disks: by id.
        last: see `discovery.last_sets`.
        is_silent: whether a host has not told its guests.
    """

    def __init__(
        self,
        disks: Mapping[int, VdiInfo],
        last: Mapping[int, VmSet],
        is_silent: Callable[[str], object],
    ) -> None:
        self._disks = disks
        self._last = last
        self._is_silent = is_silent
        self._sets: dict[str, list[VmSet]] = defaultdict(list)
        """By VMID, the newest first."""
        for vm_set in last.values():
            self._sets[vm_set.vm].append(vm_set)

    def find(
        self, sightings: Mapping[str, Mapping[str, Sighting]], of_domains: Collection[int]
    ) -> list[Guest]:
        """Return the guests that have disks in the cluster.

        Args:
            sightings: by VMID, and then by host.
            of_domains: the disks that libvirt's domains use.
        """
        everyone = [seen for hosts in sightings.values() for seen in hosts.values()]
        named = {v for seen in everyone for d in seen.all_devices() if d.name for v in d.disks}
        named.update(of_domains)
        guests = {vmid: self._reported(vmid, hosts, named) for vmid, hosts in sightings.items()}
        placed = {(g.vmid, disk.id) for its in guests.values() for g in its for disk in g.disks}
        loose: dict[tuple[str, str], list[VdiInfo]] = defaultdict(list)
        for disk in self._disks.values():
            vmid = self._vmid_of(disk)
            if not vmid or (vmid, disk.id) in placed:
                continue
            if disk.id not in named or self._has_silent_owner(vmid, disk):
                loose[vmid, folder_of(disk.name)].append(disk)
        parts = [self._guest(vmid, "", None, disks) for (vmid, _), disks in sorted(loose.items())]
        for part in sorted(parts, key=lambda each: each.former is None):
            self._place(part, guests.setdefault(part.vmid, []))
        return [guest for its in guests.values() for guest in its if guest.disks]

    def _guest(self, vmid: str, host: str, seen: Sighting | None, disks: list[VdiInfo]) -> Guest:
        guest = Guest(vmid, host, seen, disks)
        guest.former = self._former(vmid, guest.own)
        guest.host = host or holder_of(disks) or (guest.former.host if guest.former else "")
        return guest

    def _former(self, vmid: str, own: Sequence[VdiInfo]) -> VmSet | None:
        for vm_set in self._sets[vmid]:
            for disk in own:
                is_borrowed = disk.id in vm_set.shared and proxmox_vm(disk.name) != vmid
                if disk.id in (*vm_set.disks, *vm_set.left_out) and not is_borrowed:
                    return vm_set
        return None

    def _reported(self, vmid: str, hosts: Mapping[str, Sighting], named: set[int]) -> list[Guest]:
        """Two Proxmox clusters may each have a guest with this VMID."""
        found: list[Guest] = []
        for host, seen in hosts.items():
            # What only lies in its folder is another VM's if that one names it.
            devices = [d for d in seen.all_devices() if d.name or named.isdisjoint(d.disks)]
            ids = sorted({vdi for device in devices for vdi in device.disks if vdi in self._disks})
            told = replace(seen, devices=devices) if seen.devices else seen
            guest = self._guest(vmid, host, told, [self._disks[vdi] for vdi in ids])
            # A guest that migrates while the hosts are asked can be in both answers.
            double = next((each for each in found if set(each.own).intersection(guest.own)), None)
            if double is None:
                found.append(guest)
            elif holder_of(guest.own) == host:
                found[found.index(double)] = guest
        return found

    def _vmid_of(self, disk: VdiInfo) -> str:
        """A silent host's guest keeps a volume of another VMID, unless that was renamed since."""
        vmid, last = proxmox_vm(disk.name), self._last.get(disk.id)
        if vmid and last and last.vm.isdecimal() and last.name_of(disk.id) == disk.name:
            return last.vm if self._is_silent(last.host) else vmid
        return vmid

    def _has_silent_owner(self, vmid: str, disk: VdiInfo) -> bool:
        former = self._former(vmid, [disk])
        return bool(former and self._is_silent(former.host))

    def _place(self, part: Guest, guests: list[Guest]) -> None:
        """Give the disks of one folder to the guest that has them, or else to a new one."""
        guest = next((each for each in guests if _was_one(part, each)), None)
        guest = guest or next((each for each in guests if _seem_one(part, each)), None)
        if guest is None:
            guests.append(part)
            return
        guest.disks += part.disks
        guest.former = self._former(guest.vmid, guest.own)
        if not guest.seen:
            guest.host = holder_of(guest.disks) or guest.host


def _was_one(part: Guest, guest: Guest) -> bool:
    """During a migration, two hosts may hold the disks of one guest."""
    if part.former and guest.former and part.former.vm_key == guest.former.vm_key:
        return True
    return folder_of(part.disks[0].name) in {folder_of(disk.name) for disk in guest.own}


def _seem_one(part: Guest, guest: Guest) -> bool:
    if guest.seen:
        return part.host == guest.host
    holders = holder_of(part.disks), holder_of(guest.disks)
    if all(holders):
        return holders[0] == holders[1]
    return not (part.former and guest.former)
