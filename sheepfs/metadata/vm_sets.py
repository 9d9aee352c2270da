"""Sets: the snapshots of one VM's disks at one instant, and the backups of those snapshots.

Source: docs/internals/vm-sets.md.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, Self

from sheepfs.core.errors import MALFORMED
from sheepfs.core.names import INTERNAL

FORMAT = 1
VM_SET = INTERNAL + "set"
"""Attribute of a snapshot: the `VmSet` that it belongs to."""
STATE_FOLDER = ".vms"
"""Has each VM's state disk, which holds its definition, UEFI variables and TPM state."""
_PROXMOX_DISK = re.compile(r"(?:^|/)images/([0-9]+)/[^/]+$")


@dataclass(frozen=True, slots=True)
class VmSet:
    """What each member of a set records. The ids of disks are those of the member's cluster.

    A set is complete where each of `disks` has a snapshot, or a point, with this `id`.
    """

    disks: tuple[int, ...]
    """All that belong to the set, also those whose snapshots failed or were taken apart."""
    vm: str = ""
    """The domain's name or Proxmox's VMID. Empty if the disks were only snapshotted together."""
    uuid: str = ""
    """Of a libvirt domain."""
    host: str = ""
    state: int = 0
    """Which of `disks` is the state disk; 0: none."""
    left_out: tuple[int, ...] = ()
    """The VM's other disks in the cluster, which the schedule does not cover."""
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    """Only snapshots of the same instant share it."""
    has_old_state: bool = False
    """The state disk could not be renewed for this set."""

    @property
    def vm_key(self) -> str:
        """Names the VM across renames and clusters; empty if the VM is unknown."""
        return self.uuid or self.vm

    @property
    def data_disks(self) -> tuple[int, ...]:
        """`disks` without the state disk."""
        return tuple(vdi for vdi in self.disks if vdi != self.state)

    def encode(self) -> str:
        """Return the value of the attribute `VM_SET`."""
        content = {name: value for name, value in asdict(self).items() if value}
        return json.dumps({"format": FORMAT, **content}, separators=(",", ":"))

    @classmethod
    def decode(cls, text: str) -> Self | None:
        """Return None for an empty or invalid text, so that the data stays usable without it."""
        try:
            return cls._parse(json.loads(text)) if text else None
        except MALFORMED:
            return None

    @classmethod
    def of(cls, attributes: Mapping[str, str]) -> Self | None:
        """Return the set of the snapshot with these attributes, if it records one."""
        return cls.decode(attributes.get(VM_SET, ""))

    @classmethod
    def _parse(cls, raw: Mapping[str, Any]) -> Self:
        found = cls(**{each.name: raw[each.name] for each in fields(cls) if each.name in raw})
        texts = found.vm, found.uuid, found.host, raw["id"]
        if raw["format"] != FORMAT or any(type(text) is not str for text in texts):
            raise ValueError("not a set of this format")
        if any(type(disk) is not int for disk in (*found.disks, *found.left_out, found.state)):
            raise ValueError("the id of a disk is not a number")
        return replace(found, disks=tuple(found.disks), left_out=tuple(found.left_out))


def is_state_disk(name: str) -> bool:
    """Return whether a disk's name is that of a VM's state disk."""
    return name.startswith(f"{STATE_FOLDER}/")


def proxmox_vm(name: str) -> str:
    """Return the VMID of the Proxmox guest that owns a disk, in any storage; else empty."""
    found = _PROXMOX_DISK.search(name)
    return found[1] if found else ""
