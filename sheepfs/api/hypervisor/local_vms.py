"""All VMs of this host, also stopped ones, with their disks in the cluster.

Always holds:
- A host without libvirt and Proxmox VE starts no process and no thread.
- Files are read in threads that can be abandoned, because any of them may be on a mount that hangs.
"""

from __future__ import annotations

import glob
import os
import re
import socket
import struct
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar
from xml.etree.ElementTree import Element

import trio

from sheepfs.api.hypervisor import vm_archive
from sheepfs.api.hypervisor.guests import LIBVIRT, Domain, Hypervisor
from sheepfs.api.records import VdiInfo
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.metadata.vm_sets import proxmox_vm
from sheepfs.mount.worker_paths import front_of
from sheepfs.tasks import for_each

DOMAIN, PROXMOX, AGENT = "libvirt", "proxmox", "agent"
LIBVIRT_SIGNS = ("/run/libvirt/*-sock", "/etc/libvirt/qemu/*.xml")
"""A host without any of these files has no domains, even if virsh is installed."""
LIBVIRT_LOGS = "/var/log/libvirt/qemu"
FILES_S = 10.0
ALL_FILES_S = 30.0
_AT_ONCE = 8
_MAX_CHAIN = 200
"""libvirt's own limit for a chain of backing files."""
_QCOW2 = struct.Struct(">4sIQI")
"""The magic, the version, and the offset and length of the backing file's name."""

_T = TypeVar("_T")


@dataclass(slots=True)
class Sighting:
    """What a host tells of one VM. It passes through etcd, so it holds no secret."""

    kind: str
    name: str
    uuid: str = ""
    is_running: bool = False
    last_run: float = 0.0
    """When a domain last started or stopped on this host; 0: unknown."""
    written: list[int] = field(default_factory=list)
    read: list[int] = field(default_factory=list)
    """Backing files and read-only disks."""
    outside: list[str] = field(default_factory=list)
    """The disks that are not this cluster's."""
    error: str = ""
    """Why it may have more disks than these."""


@dataclass(slots=True)
class Survey:
    """The VMs of one host."""

    vms: list[Sighting] = field(default_factory=list)
    error: str = ""
    """Why it may have more."""
    packers: dict[str, Callable[[str], bytes | None]] = field(default_factory=dict)
    """By UUID or VMID: takes the cluster's id, and returns the VM's archive. It blocks."""


async def in_thread(work: Callable[[], _T], deadline: float = float("inf")) -> _T:
    """Do work on a VM's files. Raises UnreachableError if they hang."""
    with trio.move_on_at(min(deadline, trio.current_time() + FILES_S)):
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True)
    raise UnreachableError("its files do not answer")


async def survey(
    hypervisor: Hypervisor, disks: Sequence[VdiInfo], only: Collection[str] | None = None
) -> Survey:
    """Find this host's VMs, or only the domains and Proxmox guests with these UUIDs and VMIDs."""
    found, files = Survey(), _Files(disks)
    jobs: list[tuple[Sighting, Callable[[Sighting], Callable[[str], bytes | None]]]] = []
    if only is None:
        for guest, its in hypervisor.with_sockets(disks).items():
            found.vms.append(Sighting(AGENT, guest.name, written=[disk.id for disk in its]))
    try:
        if _has_proxmox():
            vmids, storages = await in_thread(_read_proxmox)
            read = partial(files.read_proxmox, storages)
            jobs += [(Sighting(PROXMOX, n), read) for n in vmids if only is None or n in only]
        if hypervisor.libvirt != LIBVIRT or any(map(glob.glob, LIBVIRT_SIGNS)):
            for domain in await hypervisor.domains(only):
                vm = Sighting(DOMAIN, domain.name, domain.uuid, domain.is_running)
                jobs.append((vm, partial(files.read_domain, domain)))
    except (SheepError, OSError) as error:
        found.error = str(error)
    deadline = trio.current_time() + ALL_FILES_S

    async def inspect(index: int) -> None:
        vm, read = jobs[index]
        try:
            found.packers[vm.uuid or vm.name] = await in_thread(partial(read, vm), deadline)
        except UnreachableError as error:
            vm = Sighting(vm.kind, vm.name, vm.uuid, vm.is_running, error=str(error))
        found.vms.append(vm)

    await for_each(inspect, range(len(jobs)), _AT_ONCE)
    return found


def _has_proxmox() -> bool:
    """Look at the parent only: the configuration is a FUSE mount, which may hang."""
    with suppress(FileNotFoundError):
        return vm_archive.PROXMOX_CONFIG.name in os.listdir(vm_archive.PROXMOX_CONFIG.parent)
    return False


def _read_proxmox() -> tuple[list[str], list[str]]:
    """Return the VMIDs of this host's guests, and the paths of its Proxmox cluster's storages."""
    top, storages = vm_archive.PROXMOX_CONFIG, ""
    vmids = [path.stem for kind in vm_archive.PROXMOX_KINDS for path in (top / kind).glob("*.conf")]
    with suppress(FileNotFoundError):
        storages = (top / "storage.cfg").read_text(errors="replace")
    return vmids, re.findall(r"^\s+path\s+(\S+)", storages, re.MULTILINE)


class _Files:
    """Tells which files are the cluster's disks. Its methods block."""

    def __init__(self, disks: Sequence[VdiInfo]) -> None:
        self._by_id = {disk.id: disk for disk in disks}
        self._by_vmid: dict[str, list[VdiInfo]] = defaultdict(list)
        for disk in disks:
            self._by_vmid[proxmox_vm(disk.name)].append(disk)

    def _disk_at(self, path: str) -> VdiInfo | None:
        """Return the disk that a file is. Raises OSError."""
        file = os.stat(path)
        if (disk := self._by_id.get(file.st_ino)) is None:
            return None
        # In a mount the inode is the disk's id, but other file systems use the same numbers.
        owner = (disk.held_by or "").split(":", 2)
        host, mountpoint = owner[0], front_of(owner[-1])
        with suppress(OSError):
            if host == socket.gethostname() and os.stat(mountpoint).st_dev == file.st_dev:
                return disk
        is_named_so = os.path.basename(os.path.realpath(path)) == os.path.basename(disk.name)
        return disk if is_named_so else None

    def read_proxmox(self, storages: Sequence[str], vm: Sighting) -> Callable[[str], bytes | None]:
        """Fill in the disks that a guest has in these storages, and return its packer."""
        for disk in self._by_vmid.get(vm.name, ()):
            if not storages:  # Then only its name can tell.
                vm.written.append(disk.id)
            for storage in storages:
                with suppress(OSError):
                    path = f"{storage}/images/{vm.name}/{os.path.basename(disk.name)}"
                    if self._disk_at(path) == disk:
                        vm.written.append(disk.id)
        return lambda _: vm_archive.pack_proxmox(vm.name)

    def read_domain(self, domain: Domain, vm: Sighting) -> Callable[[str], bytes]:
        """Fill in the disks that a domain has now or at its next start, and return its packer."""
        with suppress(OSError):
            vm.last_run = os.stat(f"{LIBVIRT_LOGS}/{vm.name}.log").st_mtime
        ids: dict[str, int] = {}
        seen = set[str]()
        for device in domain.disks:
            is_written = device.find("readonly") is None
            try:
                for source, path in _chain(device, domain.pools):
                    if source in seen:
                        break
                    seen.add(source)
                    if disk := self._disk_at(path) if path else None:
                        ids[source] = disk.id
                        (vm.written if is_written else vm.read).append(disk.id)
                    else:
                        vm.outside.append(source)
                    is_written = False
            except OSError as error:
                vm.error = f"{error.filename or 'a disk'} cannot be read: {error.strerror}"
        names = {vdi: self._by_id[vdi].name for vdi in ids.values()}
        pack = partial(vm_archive.pack_libvirt, domain.xml, ids, names=names)
        return lambda cluster: pack(cluster=cluster)


def _chain(device: Element, pools: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield a disk and its backing files: how each is named, and its path if it is a file."""
    path, is_qcow2 = "", False
    for layer in (device, *device.iter("backingStore")):
        if (source := layer.find("source")) is None:
            return  # An empty element ends the chain.
        path = source.get("file", "")
        if pool := source.get("pool"):
            path = f"{pools[pool]}/{source.get('volume')}" if pools.get(pool) else ""
            yield f"{pool}/{source.get('volume')}", path
        else:
            yield path or source.get("dev") or source.get("name") or "a device", path
        is_qcow2 = bool(layer.findall("*[@type='qcow2']"))
    # Of a stopped domain, libvirt shows no chain.
    for _ in range(_MAX_CHAIN):
        if not (path and is_qcow2):
            return
        path, is_qcow2 = _backing_file(path)
        if path:
            yield path, path


def _backing_file(path: str) -> tuple[str, bool]:
    """Return the path of a qcow2 image's backing file, if any, and whether that is qcow2 too."""
    with open(path, "rb", buffering=0) as file:
        header = file.read(4096).ljust(_QCOW2.size)
        magic, _, offset, length = _QCOW2.unpack_from(header)
        if magic != b"QFI\xfb" or not 0 < offset < 1 << 32:
            return "", False
        name = os.pread(file.fileno(), min(length, 1023), offset).partition(b"\0")[0]
    # Only the header extension with the format counts: a guest can make a raw disk look like qcow2.
    is_qcow2 = b"\xe2\x79\x2a\xca\0\0\0\x05qcow2" in header
    return os.path.join(os.path.dirname(path), os.fsdecode(name)), is_qcow2
