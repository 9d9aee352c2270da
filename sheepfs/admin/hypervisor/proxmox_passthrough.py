"""What a Proxmox guest gets from its host besides volumes: devices, folders and QEMU's arguments.

Always holds: whatever is not known to store nothing is a gap. It reads files, so it blocks.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from sheepfs.admin.hypervisor.image_files import ImageFiles
from sheepfs.admin.hypervisor.proxmox_syntax import Setting
from sheepfs.admin.hypervisor.sightings import Device

_KEYS = re.compile(
    r"(virtiofs|hostpci|usb|dev)\d+|ivshmem|args"
    r"|lxc\.(mount\.entry|mount\.fstab|include|rootfs\.path|cgroup2?\.devices\.allow)"
)
PCI_DEVICES = Path("/sys/bus/pci/devices")
_PLAIN_PCI_CLASSES = ("0x02", "0x03", "0x04")
"""Network, display and sound."""
_PLAIN_FILES = re.compile(
    r"/dev/(dri|snd|net|serial|input|accel)(/.*)?|/dev/(tty|nvidia|video|apex_|fb)[^/]*"
    r"|/dev/(kvm|kfd|fuse|null|zero|u?random)|/usr/share/lxc/config/[^/]+"
)
_MEMORY_FILE_SYSTEMS = ("proc", "sysfs", "tmpfs", "devpts", "mqueue", "cgroup", "cgroup2")
_PLAIN_ARGUMENTS = {"cpu", "smp", "smbios", "rtc", "vnc", "vga", "k", "name", "no-hpet", "msg"}


def device(setting: Setting, files: ImageFiles) -> Device | None:
    """Describe what a setting passes to the guest; None if that cannot hold the guest's data."""
    if not _KEYS.fullmatch(setting.key):
        return None
    if setting.key == "args":
        return _arguments(setting.value, files)
    if setting.key == "ivshmem":
        gap = "ivshmem: shared memory is lost whenever the guest stops"
        return Device(setting.key, gap=gap, is_excluded=True)
    what = _of_container(setting) if setting.key.startswith(("dev", "lxc.")) else _of_vm(setting)
    return Device(setting.key, gap=f"{setting.key}: {what}") if what else None


def _of_vm(setting: Setting) -> str:
    options = setting.options
    source = next((options[key] for key in ("", "host", "dirid", "mapping") if key in options), "")
    if setting.key.startswith("virtiofs"):
        return f"{source} is a directory of the host"
    if setting.key.startswith("usb"):
        is_of_client = source.lower() == "spice"
        return "" if is_of_client else f"the host's USB device {source} may store data"
    is_plain = "mapping" not in options and all(map(_is_plain_pci, source.split(";")))
    return "" if is_plain else f"the host's PCI device {source} may store data"


def _is_plain_pci(address: str) -> bool:
    """An address may lack its domain. Without a function, it stands for all of the device's."""
    if not re.fullmatch(r"([0-9a-f]{4,}:)?[0-9a-f]{2}:[0-9a-f]{2}(\.[0-7])?", address.lower()):
        return False
    whole = address.lower() if address.count(":") == 2 else f"0000:{address.lower()}"
    with suppress(OSError):
        classes = [path.read_text() for path in PCI_DEVICES.glob(f"{whole}*/class")]
        return bool(classes) and all(each.startswith(_PLAIN_PCI_CLASSES) for each in classes)
    return False


def _of_container(setting: Setting) -> str:
    if setting.key.endswith("devices.allow"):
        has_disks = setting.value.startswith(("a", "b"))
        return f"the container may use the host's drives ({setting.value})" if has_disks else ""
    if setting.key.startswith("dev"):
        source = setting.options.get("") or setting.options.get("path", "")
    else:
        source, *others = setting.value.split() or [""]
        if others[1:] and others[1] in _MEMORY_FILE_SYSTEMS:
            return ""
    if not source or _PLAIN_FILES.fullmatch(source):
        return ""
    if setting.key in ("lxc.include", "lxc.mount.fstab"):
        return f"{source} may mount directories of the host"
    return f"{source} is a directory or a device of the host"


def _arguments(text: str, files: ImageFiles) -> Device | None:
    """The gap names only options and disks, because other values may be passwords."""
    options = set(re.findall(r"(?<!\S)--?([a-z][\w-]*)", text)) - _PLAIN_ARGUMENTS
    if not options and text.startswith("-"):
        return None
    paths = re.findall(
        r"""(?:\bfile=|\bfilename=|\bmem-path=|-hd[a-d]\s+)["']?(/[^\s,"']+)""", text
    )
    disks, written = list[int](), list[int]()
    for path in paths:
        if not path.startswith("/dev/"):
            kind = "qcow2" if path.endswith(".qcow2") else "raw"
            found = files.device("args", path, kind, is_written=True)
            disks += found.disks
            written += found.written
    named = " ".join([*(f"-{option}" for option in sorted(options)), *paths])
    gap = f"args: QEMU's extra arguments ({named}) may attach more storage"
    return Device("args", tuple(disks), tuple(written), gap)
