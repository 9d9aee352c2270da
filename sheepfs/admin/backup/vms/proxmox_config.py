"""Changing the configuration of a Proxmox VM or container. Pure.

Source: Proxmox's VZDump/QemuServer.pm, and its restore with `--unique`.
"""

from __future__ import annotations

import hashlib
import re
import uuid
from collections.abc import Collection
from itertools import chain, takewhile

from sheepfs.admin.hypervisor.proxmox_syntax import SNIPPET_KEYS, guest_uuid, settings

_TRANSIENT = re.compile(r"(lock|parent|vmstate|running[\w-]+|unused\d+):")
_EXCLUSIVE = re.compile(
    r"(args|hookscript|ivshmem|(hostpci|virtiofs|dev|parallel)\d+|lxc\.(mount|rootfs)\S*)\s*[:=]"
    r"|usb\d+:(?!.*spice)|serial\d+:\s*/"
)
"""Through these, a copy could change the original's data, or take what the original needs."""
_MAC = re.compile(r"(?<==)[0-9A-Fa-f]{2}(:[0-9A-Fa-f]{2}){5}(?=,|\s*$)")
_UUID = re.compile(r"[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}")


def current_lines(config: str) -> list[str]:
    """Return the lines without snapshots, pending changes, locks and saved memory."""
    lines = takewhile(lambda line: not line.startswith("["), config.split("\n"))
    return [line for line in lines if line.strip() and not _TRANSIENT.match(line)]


def with_generation(config: str, generation: str) -> str:
    """Replace the generation id, whose change tells a guest that it has gone back in time."""
    return re.sub(rf"(?m)^vmgenid:\s*{_UUID.pattern}", f"vmgenid: {generation}", config)


def volume_of(line: str) -> str:
    """Return the `storage:volume` or the path that a line attaches; else empty."""
    volumes = (each.volumes for each in settings(line) if each.key not in SNIPPET_KEYS)
    return next(chain.from_iterable(volumes), "")


def file_of(volume: str) -> str:
    """Return `images/VMID/FILE` for a disk in a storage of files; else empty."""
    found = re.search(r"[:/](\d+/[^/]+)$", volume)
    return f"images/{found[1]}" if found and not volume.startswith("/") else ""


def renumbered(name: str, vmid: str, original: str = "") -> str:
    """Return the name that a disk or a volume of the guest `original` has in the guest `vmid`."""
    found = re.search(r"(\d+)/(?:(vm|base)-\d+-)?([^/]+)$", name)
    if found is None:
        return name
    owner, kind, file = found.groups()
    if original and owner != original:  # The guest may have a file of that name in its own folder.
        file = f"{owner}-{file}"
    prefix = f"{kind}-{vmid}-" if kind else ""
    return f"{name[: found.start()]}{vmid}/{prefix}{file}"


def key_of_copy(config: str, vmid: str) -> str:
    """Return the `VmSet.vm_key` of a guest's copy: its UUID, or a made-up one if it has none."""
    seed = f"{vmid}/{config}".encode(errors="surrogateescape").hex()
    return guest_uuid(make_copy(config, vmid, ())[0]) or str(uuid.uuid5(uuid.NAMESPACE_URL, seed))


def make_copy(
    config: str, vmid: str, disks: Collection[str], original: str = ""
) -> tuple[str, list[str]]:
    """Return the configuration of a copy that can run beside a guest, and what it leaves out.

    Args:
        disks: the original names of the disks that were copied.
        original: the guest's VMID.
    """
    lines, left_out = [], []
    for line in current_lines(config):
        volume, digest = volume_of(line), hashlib.sha256(f"{vmid}/{line}".encode()).digest()
        if (file := file_of(volume)) and any(f"/{name}".endswith(f"/{file}") for name in disks):
            lines.append(line.replace(volume, renumbered(volume, vmid, original), 1))
        elif _EXCLUSIVE.match(line) or (volume and ":iso/" not in volume):
            left_out.append(f"`{line}`")
        elif re.match(r"net\d+:", line):
            lines.append(_MAC.sub(f"02:{digest[:5].hex(':').upper()}", line))
        elif line.startswith("smbios1:"):
            lines.append(_UUID.sub(str(uuid.UUID(bytes=digest[:16], version=4)), line))
        elif not line.startswith("onboot:"):  # The copy may have the original's IP address.
            lines.append(line)
    return "\n".join(lines) + "\n", left_out


def are_different_guests(one: str, other: str) -> bool:
    """Return whether the UUIDs of two configurations differ. Containers have none."""
    return len({guest_uuid(one), guest_uuid(other)} - {""}) > 1
