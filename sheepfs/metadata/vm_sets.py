"""Sets: the snapshots of one VM's disks at one instant, and the backups of those snapshots.

Source: docs/internals/vm-sets.md.
"""

from __future__ import annotations

import hashlib
import json
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from itertools import chain
from typing import Any, Self

from sheepfs.core.errors import MALFORMED
from sheepfs.core.names import INTERNAL

FORMAT = 1
VM_SET = INTERNAL + "set"
"""Attribute of a snapshot: the `VmSet` that it belongs to."""
STATE_FOLDER = ".vms"
"""Has each VM's state disk, which holds its definition, UEFI variables and TPM state."""
MAX_BYTES = 2560
"""Of an encoded set. It shares the room of internal attributes with those of the schedule."""
_LISTS = ("disks", "left_out", "shared", "shared_written", "gaps", "excluded")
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
    """Empty for a guest without a platform, and for Proxmox guests that 0.6 knew already."""
    host: str = ""
    state: int = 0
    """Which of `disks` is the state disk; 0: none."""
    left_out: tuple[int, ...] = ()
    """The VM's other disks in the cluster: not covered, or `shared` and snapshotted apart."""
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    """Only snapshots of the same instant share it."""
    has_old_state: bool = False
    """The state disk could not be renewed for this set."""
    run: str = ""
    """All sets of one run have the same. Empty up to release 0.6."""
    shared: tuple[int, ...] = ()
    """Those of `disks` and `left_out` that other VMs use too, and that this run backs up."""
    shared_written: tuple[int, ...] = ()
    """Those of `shared` that a VM writes to."""
    chains: tuple[tuple[int, ...], ...] = ()
    """The disks of each device that has several, topmost first: for a run that cannot ask."""
    gaps: tuple[str, ...] = ()
    """What else can hold the guest's data, besides `disks` and `left_out`."""
    excluded: tuple[str, ...] = ()
    """What the administrator has left out on purpose."""
    names: tuple[tuple[int, str], ...] = ()
    """Of the VM's disks, by id, for messages about those that have no point."""

    @property
    def vm_key(self) -> str:
        """Names the VM across renames and clusters; empty if the VM is unknown."""
        return self.uuid or self.vm

    @property
    def data_disks(self) -> tuple[int, ...]:
        """`disks` without the state disk."""
        return tuple(vdi for vdi in self.disks if vdi != self.state)

    @property
    def backup_id(self) -> str:
        """What people name it by. VMs that are snapshotted with a shared disk have one `id`."""
        if not self.shared:
            return self.id
        return hashlib.sha256(f"{self.id}/{self.vm_key}".encode()).hexdigest()[: len(self.id)]

    @property
    def needed(self) -> tuple[int, ...]:
        """The disks without which it is incomplete: `data_disks`, and all of `shared`."""
        return tuple(dict.fromkeys((*self.data_disks, *self.shared)))

    def name_of(self, vdi: int) -> str:
        """Return what to call one of its disks in a message."""
        return dict(self.names).get(vdi, f"disk {vdi}")

    def encode(self) -> str:
        """Return the value of the attribute `VM_SET`. Its texts are cut to fit `MAX_BYTES`."""
        fitted, most = self, max(len(self.names), len(self.gaps), len(self.excluded))
        while len(text := fitted._encode()) > MAX_BYTES and most:
            most -= 1
            # A disk that is left out has no point that could tell its name, so those stay longest.
            names = sorted(self.names, key=lambda each: each[0] not in self.left_out)[:most]
            gaps, excluded = _first(self.gaps, most), _first(self.excluded, most)
            fitted = replace(self, names=tuple(names), gaps=gaps, excluded=excluded)
        return text

    def _encode(self) -> str:
        content = {each.name: value for each in fields(self) if (value := getattr(self, each.name))}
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
        lists = {name: tuple(getattr(found, name)) for name in _LISTS}
        names = tuple((vdi, name) for vdi, name in found.names)
        chains = tuple(map(tuple, found.chains))
        found = replace(found, names=names, chains=chains, **lists)  # type: ignore[arg-type]
        texts = [found.vm, found.uuid, found.host, raw["id"], found.run]
        texts += [*found.gaps, *found.excluded, *dict(names).values()]
        if raw["format"] != FORMAT or any(type(text) is not str for text in texts):
            raise ValueError("not a set of this format")
        ids = [*found.disks, *found.left_out, *found.shared, *found.shared_written, found.state]
        if any(type(disk) is not int for disk in chain(ids, dict(names), *chains)):
            raise ValueError("the id of a disk is not a number")
        return found


def _first(texts: tuple[str, ...], most: int) -> tuple[str, ...]:
    if len(texts) <= most:
        return texts
    return (*texts[:most], f"{len(texts) - most} more devices, whose names were not recorded")


def is_state_disk(name: str) -> bool:
    """Return whether a disk's name is that of a VM's state disk."""
    return name.startswith(f"{STATE_FOLDER}/")


def proxmox_vm(name: str) -> str:
    """Return the VMID of the Proxmox guest that owns a disk, in any storage; else empty."""
    found = _PROXMOX_DISK.search(name)
    return found[1] if found else ""
