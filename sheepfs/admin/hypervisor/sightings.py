"""What a host tells of its VMs. It passes through etcd, so it holds no secret."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Self

DOMAIN, PROXMOX, AGENT = "libvirt", "proxmox", "agent"
OLD_HOST = "its host runs an earlier release of sheepfs-scheduler, which overlooks some devices"


@dataclass(frozen=True, slots=True)
class Device:
    """Something of a VM that can hold the guest's data."""

    name: str
    """As its platform calls it: `vdb`, `scsi1`."""
    disks: tuple[int, ...] = ()
    """The ids of the cluster's disks that make it up, the topmost image first."""
    written: tuple[int, ...] = ()
    """Those of `disks` that the guest writes to. The others are backing files, or read-only."""
    gap: str = ""
    """What a backup of `disks` would lack, as a sentence that names the device and the file."""
    is_excluded: bool = False
    """The administrator has said that it needs no backup."""
    missing: tuple[str, ...] = ()
    """The real paths of the files that it needs, but that do not exist."""

    @classmethod
    def parse(cls, raw: Mapping[str, Any]) -> Self:
        """Parse a part of a host's answer. Raises what `MALFORMED` lists."""
        disks, written = _ids(raw["disks"]), _ids(raw["written"])
        name, gap, missing = str(raw["name"]), str(raw["gap"]), map(str, raw.get("missing", ()))
        return cls(name, disks, written, gap, bool(raw["is_excluded"]), tuple(missing))


@dataclass(slots=True)
class Sighting:
    """One VM. Release 0.6 reads the fields up to `error`, so `add` keeps those filled."""

    kind: str
    name: str
    uuid: str = ""
    """Of a domain."""
    is_running: bool = False
    last_run: float = 0.0
    """When a domain last started or stopped on this host; 0: unknown."""
    written: list[int] = field(default_factory=list)
    read: list[int] = field(default_factory=list)
    """Backing files and read-only disks."""
    outside: list[str] = field(default_factory=list)
    """The devices that are not wholly this cluster's disks."""
    error: str = ""
    """Why it may have more devices than these."""
    devices: list[Device] = field(default_factory=list)
    guest_uuid: str = ""
    """Of a Proxmox guest. It is not in `uuid`, because release 0.6 would then miss its VMID."""

    def add(self, device: Device) -> None:
        """Add a device, unless it has the very same one already."""
        if device in self.devices:
            return
        self.devices.append(device)
        for vdi in device.disks:
            if vdi not in (ids := self.written if vdi in device.written else self.read):
                ids.append(vdi)
        if device.gap and not device.is_excluded:
            self.outside.append(device.name)

    def all_devices(self) -> list[Device]:
        """Return its devices. A sighting with bare disks gets a device for each."""
        if self.devices:
            return self.devices
        return [
            *(Device("", (vdi,), (vdi,)) for vdi in self.written),
            *(Device("", (vdi,)) for vdi in self.read),
            *(Device(each, gap=f"{each} is not a disk of this cluster") for each in self.outside),
        ]

    @classmethod
    def parse(cls, raw: Mapping[str, Any]) -> Self:
        """Parse a part of a host's answer, without the fields that a later release may add."""
        blank = cls("", "")
        given = {each.name: raw[each.name] for each in fields(cls) if each.name in raw}
        if any(type(value) is not type(getattr(blank, name)) for name, value in given.items()):
            raise ValueError("a VM's description is invalid")
        _ids([*raw["written"], *raw["read"]])
        found = cls(**given)
        found.devices = [Device.parse(each) for each in raw.get("devices", ())]
        if "devices" not in raw and found.kind != AGENT:
            found.devices = [*found.all_devices(), Device("", gap=OLD_HOST)]
        return found


Reader = Callable[[Sighting], Callable[[str], bytes | None]]
"""Fills in a VM's devices, and returns its entry for `Survey.packers`. It blocks."""


@dataclass(slots=True)
class Survey:
    """The VMs of one host."""

    vms: list[Sighting] = field(default_factory=list)
    error: str = ""
    """Why it may have more."""
    packers: dict[str, Callable[[str], bytes | None]] = field(default_factory=dict)
    """By UUID or VMID: takes the cluster's id, and returns the VM's archive. It blocks."""


def _ids(raw: list[Any]) -> tuple[int, ...]:
    if any(type(vdi) is not int for vdi in raw):
        raise ValueError("the id of a disk is not a number")
    return tuple(raw)
