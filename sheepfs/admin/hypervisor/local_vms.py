"""All VMs of this host, also stopped ones, with their disks in the cluster.

Always holds:
- A host without libvirt and Proxmox VE starts no process and no thread.
- Files are read in threads that can be abandoned, because any of them may be on a mount that hangs.
"""

from __future__ import annotations

import glob
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

import trio

from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.hypervisor import libvirt_devices, libvirt_files, proxmox_devices
from sheepfs.admin.hypervisor.guests import LIBVIRT, Domain, Hypervisor
from sheepfs.admin.hypervisor.image_files import ImageFiles
from sheepfs.admin.hypervisor.sightings import AGENT as AGENT
from sheepfs.admin.hypervisor.sightings import DOMAIN as DOMAIN
from sheepfs.admin.hypervisor.sightings import PROXMOX as PROXMOX
from sheepfs.admin.hypervisor.sightings import Reader
from sheepfs.admin.hypervisor.sightings import Sighting as Sighting
from sheepfs.admin.hypervisor.sightings import Survey as Survey
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.runtime.tasks import for_each

LIBVIRT_SIGNS = ("/run/libvirt/*-sock", "/etc/libvirt/qemu/*.xml")
"""A host without any of these files has no domains, even if virsh is installed."""
LIBVIRT_LOGS = "/var/log/libvirt/qemu"
FILES_S = 10.0
ALL_FILES_S = 30.0
_AT_ONCE = 8

_T = TypeVar("_T")


async def in_thread(work: Callable[[], _T], deadline: float = float("inf")) -> _T:
    """Do work on a VM's files. Raises UnreachableError if they hang."""
    with trio.move_on_at(min(deadline, trio.current_time() + FILES_S)):
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True)
    raise UnreachableError("its files do not answer")


async def survey(
    hypervisor: Hypervisor, disks: Sequence[VdiInfo], only: Collection[str] | None = None
) -> Survey:
    """Find this host's VMs, or only the domains and Proxmox guests with these UUIDs and VMIDs."""
    found, files = Survey(), ImageFiles(disks)
    jobs: list[tuple[Sighting, Reader]] = []
    if only is None:
        for guest, its in hypervisor.with_sockets(disks).items():
            found.vms.append(Sighting(AGENT, guest.name, written=[disk.id for disk in its]))
    try:
        if proxmox_devices.is_installed():
            jobs += await in_thread(partial(proxmox_devices.guests, files, only))
    except (SheepError, OSError) as error:
        found.error = str(error)
    domains, silence = await _domains(hypervisor, only)
    found.error = found.error or silence
    for domain in domains:
        vm = Sighting(DOMAIN, domain.name, domain.uuid, domain.is_running)
        jobs.append((vm, partial(libvirt_devices.read, files, domain, LIBVIRT_LOGS)))
    deadline = trio.current_time() + ALL_FILES_S

    async def inspect(index: int) -> None:
        vm, read = jobs[index]
        try:
            packer = await in_thread(partial(read, vm), deadline)
            # libvirt's own files have a private format, which `virsh define` need not accept.
            if not (silence and vm.kind == DOMAIN):
                found.packers[vm.uuid or vm.name] = packer
        except UnreachableError as error:
            vm = Sighting(vm.kind, vm.name, vm.uuid, vm.is_running, error=str(error))
        found.vms.append(vm)

    await for_each(inspect, range(len(jobs)), _AT_ONCE)
    return found


async def _domains(
    hypervisor: Hypervisor, only: Collection[str] | None
) -> tuple[list[Domain], str]:
    """Return the domains, and libvirt's error if they had to be read from its files."""
    is_system = hypervisor.libvirt == LIBVIRT
    if is_system and not any(map(glob.glob, LIBVIRT_SIGNS)):
        return [], ""
    try:
        return await hypervisor.domains(only), ""
    except (SheepError, OSError) as error:
        with suppress(UnreachableError):
            if is_system:
                return await in_thread(partial(libvirt_files.domains, only)), str(error)
        return [], str(error)
