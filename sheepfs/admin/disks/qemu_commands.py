"""The parts of the qemu-img commands that messages advise, so that they work when pasted."""

from __future__ import annotations

import os
import posixpath
from contextlib import suppress

import trio

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.core.quoting import command
from sheepfs.runtime import mountinfo

_USUAL_MOUNT = "/mnt/vdis"
_MOUNT_ANSWERS_S = 2.0


def convert_command(source: str, source_format: str, target: str, target_format: str) -> str:
    """Return the command that copies a guest's disk between two absolute paths."""
    # Without force_size, QEMU rounds the size of a VHD to a geometry of cylinders.
    options = " -o force_size=on" if target_format == "vhd" else ""
    formats = f"-f {driver(source_format)} -O {driver(target_format)}{options}"
    return command(f"qemu-img convert {formats}", source, target)


def with_folder(making: str, path: str) -> str:
    """Put `mkdir` before a command that makes a file, since sheepctl would make its folder too."""
    return f"{command('mkdir -p', posixpath.dirname(path))} && {making}"


async def mount_of_cluster(client: Client) -> str:
    """Like `mount_of`, for a disk that does not exist yet."""
    disks = await client.catalog.vdis.all()
    return await mount_of(next((VdiInfo.of(name, record) for name, record, _ in disks), None))


async def mount_of(disk: VdiInfo | SnapshotInfo | None) -> str:
    """Return the mount that shows a disk on this host, or else the usual mount point."""
    # Imported late: shell completion lists disks, so this module must load fast.
    from sheepfs.mount.mountpoint import is_sheepfs
    from sheepfs.mount.worker_paths import front_of

    whole = (each for each in mountinfo.read() if is_sheepfs(each) and each.root == "/")
    mounts = sorted({front_of(str(each.path)) for each in whole})
    if disk and len(mounts) > 1:  # They may be of several clusters.
        for mount in mounts:
            with suppress(OSError), trio.move_on_after(_MOUNT_ANSWERS_S):
                path = posixpath.join(mount, disk.name)
                file = await trio.to_thread.run_sync(os.stat, path, abandon_on_cancel=True)
                if file.st_ino == disk.id:
                    return mount
    return mounts[0] if len(mounts) == 1 else _USUAL_MOUNT


def driver(image_format: str) -> str:
    """Return QEMU's name for a format."""
    return "vpc" if image_format == "vhd" else image_format


def exact_size(size: int) -> str:
    """Return an exact size that both qemu-img and virsh understand."""
    for unit, shift in ("T", 40), ("G", 30), ("M", 20), ("K", 10):
        if size and not size % (1 << shift):
            return f"{size >> shift}{unit}"
    return f"{size}B"
