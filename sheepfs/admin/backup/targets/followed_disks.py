"""The disks that a standby follows although its patterns do not match them. Pure."""

from __future__ import annotations

from collections.abc import Callable

from sheepfs.admin.backup.targets.catalogue import Catalogue


def beside(found: Catalogue, matches: Callable[[str], bool]) -> set[str]:
    """Return the names of the disks without which the VMs of the matching disks are not whole.

    Those are a VM's state disk, its shared disks, and the other files of a matching device.
    A template alone brings none of the VMs that read it.
    """
    names: set[str] = set()
    for cluster, vm_set in {(disk.point.cluster, disk.point.vm_set) for disk in found.disks}:
        if not (vm_set and vm_set.vm):
            continue
        ids = (*vm_set.disks, *vm_set.shared)
        known = {vdi: name for vdi in ids if (name := found.names.get(f"{cluster}/{vdi}"))}
        own = (*vm_set.disks, *vm_set.shared_written)
        if not (named := {vdi for vdi in own if vdi in known and matches(known[vdi])}):
            continue
        named.update(vdi for vdi in vm_set.shared if vdi in known and matches(known[vdi]))
        joined = (vdi for chain in vm_set.chains if named.intersection(chain) for vdi in chain)
        names.update(known[vdi] for vdi in (*joined, *vm_set.shared, vm_set.state) if vdi in known)
    return names
