"""One VM among the cluster's VMs: where it runs, and which others use its disks."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from itertools import filterfalse
from typing import Self

from sheepfs.admin.backup.schedules import discovery
from sheepfs.admin.backup.schedules.discovery import Found, Vm
from sheepfs.admin.backup.schedules.proxmox_guests import holder_of
from sheepfs.admin.backup.vms import domain_xml
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import snapshots
from sheepfs.admin.hypervisor import proxmox_syntax, vm_archive
from sheepfs.admin.hypervisor.vm_archive import LIBVIRT, Archive


async def search(client: Client) -> Found:
    """Ask all hosts for their VMs."""
    return await discovery.search(client, await snapshots.list_all(client))


@dataclass(frozen=True, slots=True)
class Census:
    """The VMs that were found, as seen from the one that is being restored or defined."""

    found: Found
    name: str
    uuids: frozenset[str]
    """That of its sets, and that in its definition. A Proxmox guest may lack either."""
    own: tuple[Vm, ...]
    """What was found of this VM."""
    others: tuple[Vm, ...]

    @classmethod
    def of(cls, found: Found, name: str, uuid: str, archive: Archive | None) -> Self:
        """Tell a VM from the others. `uuid` is that of its sets."""
        uuids = frozenset({uuid, _uuid_in(archive) if archive else ""} - {""})

        def is_own(vm: Vm) -> bool:
            if uuid and vm.uuid == uuid:
                return True
            if vm.name == name and _is_half_restored(vm, found):
                return True
            # A VMID passes to later guests, so a name decides only where nothing else can.
            return vm.name == name and (not vm.uuid or vm.uuid in uuids or not (uuid or archive))

        own = filter(is_own, found.vms)
        # Any host that has a definition can start it, so each one counts.
        others = filterfalse(is_own, (*found.vms, *found.second_definitions))
        return cls(found, name, uuids, tuple(own), tuple(others))

    def users_of(self, vdi: int) -> list[Vm]:
        """Return the other VMs that read or write a disk, running or not."""
        return [vm for vm in self.others if any(disk.id == vdi for disk in vm.disks)]

    def without_disks(self) -> list[Vm]:
        """Return the other VMs that hosts report, but that have no disk in the cluster."""
        return [
            vm for vm in self.found.outside if vm.name != self.name and vm.uuid not in self.uuids
        ]

    def is_defined(self) -> bool:
        """Return whether a host reports the VM, even with no disk in the cluster."""
        outside = (vm for vm in self.found.outside if vm.uuid in self.uuids)
        return any(vm.is_reported for vm in (*self.own, *outside))

    def is_written_by_own(self, vdi: int) -> bool:
        """Return whether the VM, as it is now, writes to a disk."""
        return any(vdi in vm.written for vm in self.own)

    def called(self, vms: Collection[Vm]) -> list[str]:
        """Return other VMs' names, with a UUID where `vm list` shows one."""
        names = [vm.name for vm in self.found.vms]

        def label(vm: Vm) -> str:
            if vm in self.found.second_definitions:
                return f"{vm.name} (as defined on {vm.host})"
            return f"{vm.name} ({vm.uuid})" if vm.uuid and names.count(vm.name) > 1 else vm.name

        return [label(vm) for vm in vms]

    def doubts(self) -> list[str]:
        """Return a warning if the VM's last host cannot tell whether it still runs there."""
        return [
            f"{vm.name} was last on {vm.host}: make sure that it does not run there ({why})"
            for vm in self.own
            if (why := self.found.silent.get(vm.host))
        ]

    def twins(self) -> list[Vm]:
        """Return the other guests with its UUID, which Proxmox VE allows under other VMIDs."""
        return [vm for vm in self.others if self.uuids & {vm.uuid, vm.guest_uuid}]

    def running_on(self) -> dict[str, str]:
        """Return the hosts on which the VM runs or may run, each with a sentence that says so."""
        hosts = {}
        outside = (vm for vm in self.found.outside if vm.uuid in self.uuids)
        for vm in (*self.own, *outside):
            if vm.is_running:
                hosts[vm.host] = f"{vm.name} is running on {vm.host}"
            elif not vm.is_reported:
                hosts.update(self._holding_hosts(vm))
        return hosts

    def _holding_hosts(self, vm: Vm) -> dict[str, str]:
        """Return the hosts whose mounts hold a disk of a VM that no host has described."""
        hosts = {}
        # Since its last backup, it may have moved on to an overlay or a copy.
        is_silent = vm.host in self.found.silent
        new = [disk for disk in self.found.unclaimed if is_silent and holder_of([disk]) == vm.host]
        for disk in (*new[:1], *vm.disks):
            host, _, rest = (disk.held_by or "").partition(":")
            is_of_others = disk.id in vm.shared and (host != vm.host or disk.id not in vm.written)
            if ":/" in rest and not is_of_others:
                why = f", and {self.found.silent[host]}" if host in self.found.silent else ""
                hosts[host] = f"{vm.name} may be running on {host}: {disk.name} is open there{why}"
        return hosts


def _is_half_restored(vm: Vm, found: Found) -> bool:
    """Return whether a Proxmox guest is only a folder of restored disks, with a made-up UUID.

    An interrupted restore leaves that, because the state disk comes last.
    """
    is_unknown = vm.name.isdecimal() and not (vm.is_reported or vm.state)
    return is_unknown and all(disk.id in found.restored for disk in vm.disks)


def _uuid_in(archive: Archive) -> str:
    return archive.uuid or proxmox_syntax.guest_uuid(archive.definition)


def written_sources(archive: Archive) -> set[str]:
    """Return the sources that a saved VM writes to, and expects no other VM to use."""
    if archive.kind != LIBVIRT:
        # The volumes of a template begin with `base-`.
        return {name for name in archive.disks if f"/vm-{archive.name}-" in name}
    return {
        domain_xml.source_of(disk)
        for disk in vm_archive.parse_domain(archive.definition).iterfind("devices/disk")
        if not (domain_xml.is_cdrom(disk) or disk.findall("readonly") or disk.findall("shareable"))
    }


def cd_sources(archive: Archive) -> set[str]:
    """Return the sources of a saved domain's CD-ROM drives."""
    if archive.kind != LIBVIRT:
        return set()
    disks = vm_archive.parse_domain(archive.definition).iterfind("devices/disk")
    return {domain_xml.source_of(disk) for disk in disks if domain_xml.is_cdrom(disk)} - {""}
