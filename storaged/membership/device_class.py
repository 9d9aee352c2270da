"""Whether a data directory is on a hard disk, as the kernel says.

Always holds: what cannot be found out counts as `ssd`, and is no error.
Source: Linux, Documentation/ABI/stable/sysfs-block (`queue/rotational`).
"""

from __future__ import annotations

import os
from pathlib import Path

from sheepfs.core.clustermap import HDD, SSD
from sheepfs.runtime import mountinfo

SYSFS = Path("/sys")
MOUNTS = mountinfo.TABLE


def detect_class(data_dir: Path, sysfs: Path = SYSFS, mounts: Path = MOUNTS) -> str:
    """Return `hdd` if any drive below the directory's file system rotates, else `ssd`."""
    try:
        # The flag of a dm or md device does not always follow those of its drives.
        flags = (drive / "queue" / "rotational" for drive in drives_below(data_dir, sysfs, mounts))
        return HDD if any(flag.read_text().strip() == "1" for flag in flags) else SSD
    except OSError:
        return SSD


def drives_below(data_dir: Path, sysfs: Path, mounts: Path) -> list[Path]:
    """Return the sysfs directories of the drives below a directory or a device (OSError)."""
    return sorted(_whole_drives(device_of(data_dir, sysfs, mounts)))


def device_of(data_dir: Path, sysfs: Path, mounts: Path) -> Path:
    """Return the sysfs directory of a device, or of the one that has a directory (OSError)."""
    found = data_dir.stat()
    number = found.st_rdev if data_dir.is_block_device() else found.st_dev
    device = sysfs / "dev" / "block" / f"{os.major(number)}:{os.minor(number)}"
    if not device.exists():
        # btrfs reports a number of its own, not its drive's.
        device = _by_name(_mount_source(data_dir.resolve(), mounts), sysfs)
    return device.resolve(strict=True)


def _whole_drives(device: Path) -> set[Path]:
    if (device / "partition").exists():
        device = device.parent
    below = (device / "slaves").glob("*")
    return {drive for each in below for drive in _whole_drives(each.resolve())} or {device}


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
