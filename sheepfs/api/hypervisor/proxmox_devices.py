"""What the guests of Proxmox VE have that can hold their data. It reads files, so it blocks."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

from sheepfs.api.hypervisor import vm_archive
from sheepfs.api.hypervisor.image_files import ImageFiles
from sheepfs.api.hypervisor.sightings import PROXMOX, Reader, Sighting
from sheepfs.api.records import VdiInfo
from sheepfs.metadata.vm_sets import proxmox_vm


def is_installed() -> bool:
    """Look at the parent only: the configuration is a FUSE mount, which may hang."""
    with suppress(FileNotFoundError):
        return vm_archive.PROXMOX_CONFIG.name in os.listdir(vm_archive.PROXMOX_CONFIG.parent)
    return False


def guests(files: ImageFiles, only: Collection[str] | None) -> list[tuple[Sighting, Reader]]:
    """Return this host's guests, or those with these VMIDs, each with what fills it in."""
    top, storages = vm_archive.PROXMOX_CONFIG, ""
    vmids = [path.stem for kind in vm_archive.PROXMOX_KINDS for path in (top / kind).glob("*.conf")]
    with suppress(FileNotFoundError):
        storages = (top / "storage.cfg").read_text(errors="replace")
    paths = re.findall(r"^\s+path\s+(\S+)", storages, re.MULTILINE)
    by_vmid: dict[str, list[VdiInfo]] = defaultdict(list)
    for disk in files.disks.values():
        by_vmid[proxmox_vm(disk.name)].append(disk)
    return [
        (Sighting(PROXMOX, vmid), partial(_read, files, paths, by_vmid[vmid]))
        for vmid in vmids
        if only is None or vmid in only
    ]


def _read(
    files: ImageFiles, storages: Sequence[str], disks: Sequence[VdiInfo], vm: Sighting
) -> Callable[[str], bytes | None]:
    for disk in disks:
        if not storages:  # Then only its name can tell.
            vm.written.append(disk.id)
        for storage in storages:
            with suppress(OSError):
                path = f"{storage}/images/{vm.name}/{os.path.basename(disk.name)}"
                if files.disk_at(path) == disk:
                    vm.written.append(disk.id)
    return lambda _: vm_archive.pack_proxmox(vm.name)
