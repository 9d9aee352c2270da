"""Parsing the files in /etc/pve: a guest's VMID.conf, and storage.cfg. Pure.

Source: Proxmox's QemuServer.pm, LXC/Config.pm, Storage/Plugin.pm and JSONSchema.pm.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import unquote

_DRIVE = re.compile(r"(ide|sata|scsi|virtio|efidisk|tpmstate|unused|mp)\d+|rootfs|cdrom|vmstate")
_VOLUME = re.compile(r"[A-Za-z][\w.-]*:[^\s:]\S*|/\S+")
SNIPPET_KEYS = ("hookscript", "cicustom")
_NO_VOLUME = re.compile(
    r"(net|ipconfig|serial|parallel|rng|smbios|hostpci|usb|dev)\d+|description"
    r"|nameserver|cipassword|ciuser|sshkeys|entrypoint|env|args|lxc\..*"
)
"""Keys whose values can look like a volume or a path, but never name a volume."""
_PENDING = ("pending", "pve:pending")
_BOOKKEEPING = ("special:cloudinit", "special:fleecing")
"""Sections with the last values given to cloud-init, and with the scratch files of vzdump."""
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_EXCLUSION = re.compile(r"^#\s*sheepfs-exclude:(.*)", re.MULTILINE)
_FOLDERS = {"images": "images", "iso": "template/iso", "vztmpl": "template/cache"}


class Setting(NamedTuple):
    """One line of a guest's configuration."""

    key: str
    value: str
    snapshot: str = ""
    """The snapshot in whose section it stands."""
    is_pending: bool = False
    """It takes effect at the guest's next start."""

    @property
    def options(self) -> dict[str, str]:
        """Its `name=value` parts. The part without a name is under the empty name."""
        parts = (part.strip().partition("=") for part in self.value.split(",") if part.strip())
        return dict((name, value) if sign else ("", name) for name, sign, value in parts)

    @property
    def volumes(self) -> list[str]:
        """Each `storage:volume` and each path that it attaches."""
        options = self.options
        if _DRIVE.fullmatch(self.key):
            volume = options.get("") or options.get("file") or options.get("volume") or self.value
            return [] if volume in ("none", "cdrom") else [volume]
        if _NO_VOLUME.fullmatch(self.key):
            return []
        # A later Proxmox VE may have more keys for volumes.
        return [value for value in options.values() if _VOLUME.fullmatch(value)]

    def flag(self, name: str) -> bool | None:
        """Return an option that is a boolean; None if it is missing or invalid."""
        value = self.options.get(name, "").lower()
        if value in ("1", "on", "yes", "true"):
            return True
        return False if value in ("0", "off", "no", "false") else None


def settings(config: str) -> Iterator[Setting]:
    """Yield the settings of all sections, the current ones first."""
    section = ""
    for line in map(str.strip, config.split("\n")):
        if heading := re.fullmatch(r"\[(.*)\]", line):
            section = heading[1]
        elif found := re.fullmatch(r"([a-z][\w.-]*)\s*[:=]\s*(.*)", line):
            if section.lower() in _PENDING:
                yield Setting(found[1], found[2], is_pending=True)
            elif section.lower() not in _BOOKKEEPING:
                yield Setting(found[1], found[2], section)


def current(config: str, key: str) -> Setting:
    """Return the setting that is in effect. Its value is empty if the guest has none."""
    found = [s for s in settings(config) if s.key == key and not (s.snapshot or s.is_pending)]
    return found[-1] if found else Setting(key, "")


def guest_uuid(config: str) -> str:
    """Return a VM's UUID; empty if it has none, as containers never do."""
    uuid = current(config, "smbios1").options.get("uuid", "").lower()
    return uuid if _UUID.fullmatch(uuid) and uuid.strip("0-") else ""


def excluded_keys(config: str) -> set[str]:
    """Return the keys that a guest's notes exclude from backups. Only drives have `backup=0`."""
    # The notes are the comments before the first section, with colons encoded as in a URL.
    notes = unquote(config.partition("\n[")[0])
    return {key for keys in _EXCLUSION.findall(notes) for key in keys.replace(",", " ").split()}


def forbids_freezing(config: str) -> bool:
    """Return whether the administrator has told Proxmox VE not to freeze a guest."""
    agent = current(config, "agent")
    spellings = "freeze-fs", "freeze-fs-on-backup", "guest-fsfreeze"
    return any(agent.flag(name) is False for name in spellings)


@dataclass(slots=True)
class Storage:
    """A section of storage.cfg."""

    path: str = ""
    """Its directory; empty unless its volumes are files."""
    folders: dict[str, str] = field(default_factory=_FOLDERS.copy)
    """Where it keeps each kind of content, below `path`."""

    def file_of(self, volume: str) -> str:
        """Return the path of a volume, given without its storage; empty if it is no file."""
        # A linked clone's name begins with that of its template's disk.
        if image := re.fullmatch(r"(?:\d+/\S+/)?(\d+/[^/]+)", volume):
            kind, name = "images", image[1]
        else:
            kind, _, name = volume.partition("/")
        if not (self.path and name):
            return ""
        return f"{self.path}/{self.folders.get(kind, kind).strip('/')}/{name}"


def storages(text: str) -> dict[str, Storage]:
    """Return the storages by name. Proxmox VE has `local` even if the file does not name it."""
    found, kind, storage = {"local": Storage("/var/lib/vz")}, "", Storage()
    for line in text.splitlines():
        if heading := re.match(r"(\w+):\s*(\S+)", line):
            kind, storage = heading[1], Storage()
            found[heading[2]] = storage
        # Btrfs has a path too, but keeps each disk in a subvolume of its own.
        elif (path := re.match(r"\s+path\s+(.*\S)", line)) and kind != "btrfs":
            storage.path = path[1]
        elif folders := re.match(r"\s+content-dirs\s+(.*\S)", line):
            storage.folders |= Setting("", folders[1]).options
    return found
