"""What a daemon tells of its host's hardware: its drive's wear, and the room below etcd.

etcd itself does not report the room on its file system, and crashes when there is none.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio

from sheepfs.core.pools import HDD
from sheepfs.core.room import Room
from storaged.membership.device_class import MOUNTS, SYSFS, detect_class, drives_below
from storaged.monitoring.smart import SmartReports

ETCD_SETTINGS = Path("/etc/default/etcd")
ETCD_DATA = Path("/var/lib/etcd/default")


class Hardware:
    """`root`: the data directory; empty if it is on no real drive."""

    def __init__(self, root: str) -> None:
        self.rotates = bool(root) and detect_class(Path(root)) == HDD
        drives: list[Path] = []
        with suppress(OSError):
            drives = drives_below(Path(root), SYSFS, MOUNTS) if root else []
        self._smart = SmartReports(drives)
        self._etcd_data = etcd_directory() if root else None

    def status(self) -> dict[str, Any]:
        """Return fields of `NodeReport`."""
        smart = self._smart.current(trio.current_time())
        found: dict[str, Any] = {
            "wear_percent": smart.wear_percent,
            "smart_problems": smart.problems,
            "smart_amounts": dict(smart.amounts) or None,
        }
        if self._etcd_data and (room := room_below(self._etcd_data)):
            found |= {"system_total": room.total, "system_free": room.free}
        return found


def etcd_directory(settings: Path = ETCD_SETTINGS) -> Path:
    """Return where this host's member of etcd has its data, or would have it."""
    with suppress(OSError, ValueError):
        text = settings.read_text(errors="surrogateescape")
        if named := re.findall(r"^ETCD_DATA_DIR=(.+)", text, re.MULTILINE):
            return Path(named[-1].strip("\"' "))
    return ETCD_DATA


def room_below(directory: Path) -> Room | None:
    """Return what a user other than root may write there.

    Only etcd may enter its directory, so the nearest parent that can be reached stands for it.
    """
    for path in (directory, *directory.parents):
        with suppress(OSError):
            found = os.statvfs(path)
            has_inodes = found.f_favail > 0 or found.f_files == 0  # btrfs counts none.
            free = found.f_bavail * found.f_frsize if has_inodes else 0
            return Room(found.f_blocks * found.f_frsize, free)
    return None
