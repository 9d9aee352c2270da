"""Defining a saved VM or container on this Proxmox host. All functions block.

Always holds: only the guest's VMID.conf and VMID.fw are written. The firewall comes first, so that
the guest cannot start without it.
"""

from __future__ import annotations

import os
import re
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

from sheepfs.admin.backup.vms import host_files, proxmox_config
from sheepfs.admin.backup.vms.choices import Choices
from sheepfs.admin.base.text import command
from sheepfs.admin.hypervisor import proxmox_devices, vm_archive
from sheepfs.admin.hypervisor.vm_archive import FIREWALL, PROXMOX_KINDS, Archive, read_state
from sheepfs.admin.transfer.files import file_errors
from sheepfs.core.errors import ConflictError, StillHeldError, UsageError
from sheepfs.runtime.feedback import note


def define(archive: Archive, problems: Sequence[str], choices: Choices) -> None:
    """Write a guest's configuration. Raises SheepError.

    Args:
        problems: why the guest is not ready, as far as the caller knows.
    """
    vmid = archive.name
    path = vm_archive.PROXMOX_CONFIG / archive.kind / f"{vmid}.conf"
    if not path.parent.is_dir():
        raise UsageError(f"{vmid} is a guest of Proxmox VE, but this host has no {path.parent}")
    for other in configurations(vmid):
        if other.resolve() != path.resolve():
            raise ConflictError(
                f"Proxmox VE already has a guest {vmid}, in {other}. If that is this guest, and its"
                f" host is dead, move that file to {path.parent}. Otherwise restore with --name"
            )
    if proxmox_devices.is_running(vmid):
        raise StillHeldError(f"{vmid} is running on this host: stop it first")
    lines = proxmox_config.current_lines(archive.definition)
    choices.check_problems(vmid, [*problems, *_missing(lines)])
    config = "\n".join(lines) + "\n"
    old = _text(path)
    if proxmox_config.are_different_guests(old, config):
        raise ConflictError(f"{vmid} is now another VM, with another UUID: restore with --name")
    is_same = proxmox_config.with_generation(old, "") == proxmox_config.with_generation(config, "")
    if old and not is_same:
        choices.check_replacing(str(path))
    firewall, rules = vm_archive.firewall_path(vmid), archive.files.get(FIREWALL)
    if not (choices.keep_state and firewall.exists()):
        if host_files.differs(firewall, rules or b""):
            choices.check_replacing(str(firewall), ", or --keep-state to use it")
        with file_errors(str(firewall.parent)):
            firewall.parent.mkdir(exist_ok=True)
        host_files.put(firewall, rules)
    if choices.overwrite or not is_same:
        config = proxmox_config.with_generation(config, str(uuid.uuid4()))
        host_files.put(path, config.encode(errors="surrogateescape"))


def configurations(vmid: str) -> list[Path]:
    """Return the files that configure a guest with this id, on any host of this Proxmox cluster."""
    patterns = (f"nodes/*/{kind}/{vmid}.conf" for kind in PROXMOX_KINDS)
    return [path for pattern in patterns for path in vm_archive.PROXMOX_CONFIG.glob(pattern)]


def _text(path: Path) -> str:
    return (read_state(path) or b"").decode(errors="surrogateescape")


def _missing(lines: Sequence[str]) -> Iterator[str]:
    """Yield the storages, disks and bridges that this host lacks."""
    storages = proxmox_devices.read_storages()
    for line in lines:
        bridge = re.match(r"net\d+:.*\bbridge=([^,\s]+)", line)
        if bridge and not os.path.exists(f"/sys/class/net/{bridge[1]}"):
            yield f"this host has no bridge {bridge[1]} (create it)"
        if not (volume := proxmox_config.volume_of(line)):
            continue
        storage, _, name = volume.partition(":")
        file = proxmox_config.file_of(volume)
        if file and storage not in storages:
            remedy = command("pvesm add sheepfs", storage)
            yield f"Proxmox VE has no storage {storage} ({remedy} --path FOLDER)"
        elif not (file and storages[storage].path):
            note(f"{volume} is not part of the backup: check that it exists")
        elif not os.path.exists(path := storages[storage].file_of(name)):
            yield f"the disk {volume} is not at {path}"
