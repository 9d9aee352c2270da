"""The kernel's table of mounts. Reading it touches no mount, so a dead one blocks nobody.

Source: proc_pid_mountinfo(5).
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

TABLE = Path("/proc/self/mountinfo")


@dataclass(frozen=True, slots=True)
class Mount:
    """One mount.

    Attributes:
        device: number of the file system's device.
        root: what of that file system is mounted.
        source: the first column of `df`.
    """

    path: Path
    device: int
    root: str
    filesystem: str
    read_only: bool
    source: str = ""

    def is_node_of(self, device: Path) -> bool:
        """Return whether this is a bind mount of a device's node."""
        return self.root == f"/{device.name}" and self.device == device.stat().st_dev

    def is_of(self, device: Path) -> bool:
        """Return whether this is a device's node, or its file system."""
        return self.is_node_of(device) or self.device == device.stat().st_rdev


def _unescaped(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def _parse(line: str) -> Mount:
    # Only at blanks: a source may be empty, and other white space is not always escaped.
    fields = line.split(" ")
    _, _, number, root, path, options = fields[:6]
    filesystem, source = fields[fields.index("-", 6) + 1 :][:2]
    return Mount(
        Path(_unescaped(path)),
        os.makedev(*map(int, number.split(":"))),
        _unescaped(root),
        filesystem,
        "ro" in options.split(","),
        _unescaped(source),
    )


def read(table: Path = TABLE) -> list[Mount]:
    """Return all mounts, also those that others cover."""
    return [_parse(line) for line in os.fsdecode(table.read_bytes()).split("\n") if line]


def by_path(table: Path = TABLE) -> dict[Path, Mount]:
    """Return the mount that is seen at each mount point: of several, the last."""
    return {mount.path: mount for mount in read(table)}


def at(path: Path) -> Mount | None:
    """Return the mount that is seen at a path."""
    return by_path().get(path)


def holding(path: Path, table: Path = TABLE) -> Mount | None:
    """Return the mount that a resolved path is in; a chroot may show none."""
    mounts = by_path(table)
    return next((mounts[above] for above in (path, *path.parents) if above in mounts), None)
