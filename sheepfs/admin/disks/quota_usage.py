"""A folder's usage, compared with its limits. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import PurePosixPath


@dataclass(frozen=True, slots=True)
class Quota:
    """A folder's limits, and what counts towards them. A limit of None means that there is none.

    Attributes:
        folder: its name; `/` is the whole mount.
        size: the summed size of the disks in it and below it, in bytes.
        snapshots: how many snapshots those disks have.
    """

    folder: str
    size: int
    max_size: int | None
    snapshots: int
    max_snapshots: int | None

    @property
    def state(self) -> str:
        """`over` a limit, `full` if one is just reached, or else `ok`."""
        pairs = ((self.size, self.max_size), (self.snapshots, self.max_snapshots))
        room = min((most - used for used, most in pairs if most is not None), default=1)
        if room == 0:
            return "full"
        return "ok" if room > 0 else "over"

    def concerns(self, folder: str) -> bool:
        """Return whether it limits a folder, or something within that."""
        own, other = PurePosixPath("/", self.folder), PurePosixPath("/", folder)
        return own.is_relative_to(other) or other.is_relative_to(own)
