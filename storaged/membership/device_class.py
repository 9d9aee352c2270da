"""Whether a data directory is on a hard disk, as the kernel says.

Always holds: what cannot be found out counts as `ssd`, and is no error.
Source: Linux, Documentation/ABI/stable/sysfs-block (`queue/rotational`).
"""

from __future__ import annotations

import os
from pathlib import Path

from sheepfs import mountinfo
from sheepfs.core.clustermap import HDD, SSD

SYSFS = Path("/sys")
MOUNTS = mountinfo.TABLE


def detect_class(data_dir: Path, sysfs: Path = SYSFS, mounts: Path = MOUNTS) -> str:
    """Return `hdd` if any drive below the directory's file system rotates, else `ssd`."""
    try:
        number = data_dir.stat().st_dev
        device = sysfs / "dev" / "block" / f"{os.major(number)}:{os.minor(number)}"
        if not device.exists():
            # btrfs reports a number of its own, not its drive's.
            device = _by_name(_mount_source(data_dir.resolve(), mounts), sysfs)
        return HDD if _rotates(device.resolve()) else SSD
    except OSError:
        return SSD


def _rotates(device: Path) -> bool:
    if (device / "partition").exists():
        device = device.parent
    # The flag of a dm or md device does not always follow those of its drives.
    if below := list((device / "slaves").glob("*")):
        return any(_rotates(each.resolve()) for each in below)
    return (device / "queue" / "rotational").read_text().strip() == "1"


def _by_name(source: Path, sysfs: Path) -> Path:
    devices = sysfs / "class" / "block"
    # The links in /dev/mapper are hidden from a daemon in systemd's sandbox.
    for name in devices.glob("dm-*/dm/name") if source.parent.name == "mapper" else ():
        if os.fsdecode(name.read_bytes()).strip() == source.name:
            return name.parents[1]
    return devices / source.resolve().name


def _mount_source(directory: Path, mounts: Path) -> Path:
    """Return the device that a directory is on. Raises OSError."""
    mount = mountinfo.holding(directory, mounts)
    if mount is None or not mount.source.startswith("/dev/"):
        raise FileNotFoundError(f"{directory} is on no block device")
    return Path(mount.source)
