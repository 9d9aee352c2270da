"""What the cluster map says after a restore of metadata, until that is settled. Pure."""

from __future__ import annotations

from typing import Any, NamedTuple

from sheepfs.core.geometry import serial_of
from sheepfs.core.seen import HighestSeen

STATUS = "sheepctl metadata status"
COMPARE = (
    f"`{STATUS}` compares it with the copies on the drives, and advises"
    " `sheepctl cluster restore` or `sheepctl metadata accept`"
)
"""Follows a sentence about an etcd that was rolled back. Accepting it may give up a newer copy."""
RELEASE = "sheepctl metadata release"
HELD = f"unused data is not freed, because the metadata was restored: {RELEASE}"


class Restore(NamedTuple):
    """While a map has this, nothing is deleted for not being named (I4).

    Attributes:
        epoch: of the map that the restore wrote.
        open_in: a node may replace the map of this epoch by a newer one that it has saved. So any
            decision of a leader ends that, even if its version only copies this field.
        known: how far the restored metadata goes; its epoch is that of the newest map so far.
        seen: how far the data directories go that have started since.
        was_in_use: a disk was attached or in the trash: it may have changed without a new token.
    """

    epoch: int
    open_in: int
    known: HighestSeen
    seen: HighestSeen = HighestSeen()
    was_in_use: bool = False

    @classmethod
    def parse(cls, row: Any) -> Restore:
        """Read its JSON. Raises one of MALFORMED."""
        known, seen = map(HighestSeen.parse, row[2:4])
        return cls(int(row[0]), int(row[1]), known, seen, bool(row[4]))

    def covers(self, layer: int) -> bool:
        """Return whether a layer is older than the restore, also before any node has started."""
        return serial_of(layer) <= max(self.known.layer, self.seen.layer)

    def doubts(self) -> list[str]:
        """Say what the metadata may lack."""
        found = []
        if self.seen.epoch > self.known.epoch:
            found.append("the cluster map changed later, so nodes or cold pools may be missing")
        if self.seen.layer > self.known.layer:
            found.append("disks or snapshots were made later, and have no name")
        if self.was_in_use or self.seen.token > self.known.token:
            found.append("disks may have been written, have grown or have left the trash since")
        return found


def is_restored(restore: Restore | None, open_layer: int) -> bool:
    """Return whether a disk's record may lack later data. Completing it renews its open layer."""
    return restore is not None and restore.covers(open_layer)
