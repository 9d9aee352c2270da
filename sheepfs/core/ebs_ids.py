"""Amazon-style ids. They are derived from sheepfs ids, so every VDI and snapshot has one."""

from __future__ import annotations

import re

_FORM = re.compile(r"(vol|snap)-0([0-9a-f]{8})([0-9a-f]{8})")
VOLUME, SNAPSHOT = "vol", "snap"
VOLUME_LENGTH = 21
"""Of a volume's id, in characters."""


class Ids:
    """The ids of one cluster: `vol-0`, 8 digits of the cluster's id, 8 of the VDI's.

    Attributes:
        account: 12 digits, where clients expect an owner.
    """

    def __init__(self, cluster: str) -> None:
        """`cluster`: its unique id, 32 hex digits."""
        self._cluster = cluster[:8]
        self.account = f"{int(cluster, 16) % 10**12:012}"

    def volume(self, vdi: int) -> str:
        """Return the id of a VDI."""
        return f"vol-0{self._cluster}{vdi:08x}"

    def snapshot(self, snapshot: int) -> str:
        """Return the id of a snapshot."""
        return f"snap-0{self._cluster}{snapshot:08x}"

    def parse(self, text: str, kind: str) -> int:
        """Return the number in an id; 0 (never used) if it is not of this kind and cluster."""
        match = _FORM.fullmatch(text)
        if match is None or match[1] != kind or match[2] != self._cluster:
            return 0
        return int(match[3], 16)


def is_id(text: str, kind: str) -> bool:
    """Return whether a text can be an id of a kind, of any cluster."""
    match = _FORM.fullmatch(text)
    return match is not None and match[1] == kind


def kind_of(text: str) -> str:
    """Return an id's prefix, `vol` or `snap`; empty for anything else."""
    match = re.match(r"(vol|snap)-", text)
    return match[1] if match else ""
