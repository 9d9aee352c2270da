"""What the guests of Proxmox VE have that can hold their data. It reads files, so it blocks.

Always holds: every volume that VMID.conf names becomes a device, whatever its storage and its key.
What Proxmox VE itself leaves out of backups because it holds none of the guest's data is excluded.
Source: Proxmox's QemuServer.pm, QemuServer/Drive.pm, QemuConfig.pm and LXC/Config.pm.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.hypervisor import proxmox_passthrough, proxmox_syntax, vm_archive
from sheepfs.admin.hypervisor.guests import PROXMOX_AGENTS
from sheepfs.admin.hypervisor.image_files import ImageFiles
from sheepfs.admin.hypervisor.proxmox_syntax import Setting, Storage
from sheepfs.admin.hypervisor.sightings import PROXMOX, Device, Reader, Sighting
from sheepfs.admin.hypervisor.vm_archive import Archive, ArchiveError, SavedDisk
from sheepfs.metadata.vm_sets import proxmox_vm

_CLOUD_INIT = re.compile(r"[:/](vm-\d+-)?cloudinit(\.\w+)?$")


def is_installed() -> bool:
    """Look at the parent only: the configuration is a FUSE mount, which may hang."""
    with suppress(FileNotFoundError):
        return vm_archive.PROXMOX_CONFIG.name in os.listdir(vm_archive.PROXMOX_CONFIG.parent)
    return False


def read_storages() -> dict[str, Storage]:
    """Return the storages of this Proxmox cluster, by name. Raises OSError."""
    text = ""
    with suppress(FileNotFoundError):
        text = (vm_archive.PROXMOX_CONFIG / "storage.cfg").read_text(errors="replace")
    return proxmox_syntax.storages(text)


def read_config(vmid: str) -> str:
    """Return a guest's configuration; empty if it is not on this host. Raises OSError."""
    for kind in vm_archive.PROXMOX_KINDS:
        with suppress(FileNotFoundError):
            return (vm_archive.PROXMOX_CONFIG / kind / f"{vmid}.conf").read_text(errors="replace")
    return ""


def is_running(vmid: str) -> bool:
    """Return whether a guest runs on this host."""
    pid = ""
    with suppress(OSError):
        pid = Path(PROXMOX_AGENTS, f"{vmid}.pid").read_text(errors="replace").strip()
    has_qemu = pid.isdigit() and os.path.exists(f"/proc/{pid}")
    return has_qemu or os.path.exists(f"/sys/fs/cgroup/lxc/{vmid}")


def guests(files: ImageFiles, only: Collection[str] | None) -> list[tuple[Sighting, Reader]]:
    """Return this host's guests, or those with these VMIDs, each with what fills it in."""
    top, volumes = vm_archive.PROXMOX_CONFIG, _Volumes(files, read_storages())
    vmids = [path.stem for kind in vm_archive.PROXMOX_KINDS for path in (top / kind).glob("*.conf")]
    by_vmid: dict[str, list[VdiInfo]] = defaultdict(list)
    for disk in files.disks.values():
        by_vmid[proxmox_vm(disk.name)].append(disk)
    return [
        (
            Sighting(PROXMOX, vmid, is_running=is_running(vmid)),
            partial(_read, volumes, by_vmid[vmid]),
        )
        for vmid in vmids
        if vmid.isdecimal() and (only is None or vmid in only)
    ]


def _read(
    volumes: _Volumes, in_folders: Sequence[VdiInfo], vm: Sighting
) -> Callable[[str], bytes | None]:
    config = ""
    try:
        config = read_config(vm.name)
    except OSError as error:
        vm.error = f"its configuration cannot be read: {error.strerror}"
    vm.guest_uuid = proxmox_syntax.guest_uuid(config)
    excluded = proxmox_syntax.excluded_keys(config)
    for device in _devices(volumes, config):
        is_noted = device.name.partition(" ")[0] in excluded
        vm.add(replace(device, is_excluded=True) if is_noted else device)
    named = {*vm.written, *vm.read}
    for disk in in_folders:
        if disk.id not in named and volumes.is_in_folder(disk, vm.name):
            vm.add(Device("", (disk.id,), (disk.id,)))
    disks = [volumes.files.disks[vdi] for vdi in (*vm.written, *vm.read)]
    return partial(_pack, vm, disks)


def _pack(vm: Sighting, disks: Sequence[VdiInfo], cluster: str) -> bytes | None:
    """Pack a guest with the ids of its disks, by which it is recognised after a restore."""
    if (packed := vm_archive.pack_proxmox(vm.name)) is None:
        return None
    archive = Archive.decode(packed)
    if proxmox_syntax.guest_uuid(archive.definition) != vm.guest_uuid:
        raise ArchiveError(f"another guest has just taken the VMID {vm.name}")
    saved = {disk.name: SavedDisk(disk.id, disk.name) for disk in disks}
    return replace(archive, disks=saved, cluster=cluster).encode()


def _devices(volumes: _Volumes, config: str) -> Iterator[Device]:
    """Yield the devices of a guest as it is now, as it will start, and as its snapshots had it."""
    seen: set[str] = set()
    for setting in proxmox_syntax.settings(config):
        is_elsewhere = bool(setting.snapshot) or setting.is_pending
        for volume in setting.volumes:
            if not (is_elsewhere and volume in seen):
                seen.add(volume)
                yield volumes.device(setting, volume)
        if not setting.snapshot and (device := proxmox_passthrough.device(setting, volumes.files)):
            yield device


def _is_cd(setting: Setting) -> bool:
    return setting.key == "cdrom" or setting.options.get("media") == "cdrom"


def _is_excluded(setting: Setting, volume: str) -> bool:
    if setting.snapshot or setting.key == "vmstate" or _is_cd(setting):
        return True
    is_wanted = setting.flag("backup")
    if re.fullmatch(r"mp\d+", setting.key) and not volume.startswith("/"):
        return not is_wanted  # Unlike a VM's disk, a container's is backed up only on request.
    return is_wanted is False or bool(_CLOUD_INIT.search(volume))


def _name_of(setting: Setting) -> str:
    if setting.snapshot:
        return f"{setting.key} of the snapshot {setting.snapshot}"
    return f"{setting.key} (pending)" if setting.is_pending else setting.key


class _Volumes:
    """Finds the cluster's disks behind the volumes of this host's storages."""

    def __init__(self, files: ImageFiles, storages: Mapping[str, Storage]) -> None:
        self.files = files
        self._storages = storages

    def device(self, setting: Setting, volume: str) -> Device:
        """Describe a volume that a setting names."""
        name, path = _name_of(setting), self._path_of(volume)
        if setting.key in proxmox_syntax.SNIPPET_KEYS:
            return Device(name, gap=f"{name}: {volume} is a script of the host", is_excluded=True)
        if setting.key == "vmstate" and setting.snapshot:
            return Device(name, gap=f"{name}: {volume} is saved memory", is_excluded=True)
        is_bind_mount = volume.startswith("/") and re.fullmatch(r"mp\d+|rootfs", setting.key)
        if not path or is_bind_mount or path.startswith("/dev/"):
            device = Device(name, gap=f"{name}: {volume} is not a disk of this cluster")
        else:
            is_template = os.path.basename(path).startswith("base-")
            is_written = not (is_template or _is_cd(setting) or setting.flag("ro"))
            device = self.files.device(name, path, _format(setting, path), is_written=is_written)
            if not volume.startswith("/"):  # Proxmox VE shows the volume, not its file.
                device = replace(device, gap=device.gap.replace(path, volume))
        return replace(device, is_excluded=_is_excluded(setting, volume))

    def _path_of(self, volume: str) -> str:
        if volume.startswith("/"):
            return volume
        storage, _, name = volume.partition(":")
        return self._storages.get(storage, Storage()).file_of(name)

    def is_in_folder(self, disk: VdiInfo, vmid: str) -> bool:
        """Return whether a disk lies in the folder of a VMID, in a storage of this host."""
        for storage in self._storages.values():
            with suppress(OSError):
                path = storage.file_of(f"{vmid}/{os.path.basename(disk.name)}")
                if path and self.files.disk_at(path) == disk:
                    return True
        return False


def _format(setting: Setting, path: str) -> str:
    suffix = path.rpartition(".")[2]
    return setting.options.get("format") or (suffix if suffix in ("qcow2", "vmdk") else "raw")
