"""Find and remove control groups, of version 1 or 2.

Source: cgroups(7).
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from sheepctl.quickstart.processes import wait_for

ROOT = Path("/sys/fs/cgroup")
"""In version 2, only the root may have both processes and children with limits."""


class Group(NamedTuple):
    """A control group's directory, and the version of its interface."""

    path: Path
    version: int


def group_of(controller: str, pid: int | None = None) -> Group:
    """Return the group in which a controller finds a process; by default, this process."""
    unified = ROOT
    for line in Path(f"/proc/{pid or 'self'}/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            return Group(ROOT / controller / path.lstrip("/"), 1)
        if not controllers:
            unified = ROOT / path.lstrip("/")
    return Group(unified, 2)


def remove_group(group: Path) -> None:
    """Remove a group, once its last thread has left."""

    def is_removed() -> bool:
        try:
            group.rmdir()
        except OSError:
            return not group.exists()
        return True

    wait_for(is_removed, 30, f"the programs in {group} to end")
