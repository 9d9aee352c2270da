"""A fresh file system on a loop device with direct I/O, and what the kernel counts about it."""

from __future__ import annotations

import fcntl
import mmap
import os
import re
import shutil
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

MIB = 1 << 20
# A discard would punch holes in the image.
_EXT4 = "mkfs.ext4 -qF -b 4096 -m 0 -E nodiscard,lazy_itable_init=1,lazy_journal_init=1"
FILE_SYSTEMS = {
    "ext4": (_EXT4, "noatime,noinit_itable"),
    "xfs": ("mkfs.xfs -qfK", "noatime"),
    "ext4-nojournal": (f"{_EXT4} -O ^has_journal", "noatime,noinit_itable"),
}
"""The command that makes each, and its mount options."""
_FS_IOC_FIEMAP = 0xC020660B
_FIEMAP = struct.Struct("QQ4xI8x")


def _run(*argv: str | Path) -> str:
    # In a session of its own, so that Ctrl-C does not end an umount.
    return subprocess.check_output(argv, text=True, start_new_session=True).strip()


def write_whole(path: Path, size_mib: int) -> None:
    """Make a file with every block written, so that later writes to it allocate nothing."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DIRECT, 0o600)
    try:
        os.posix_fallocate(fd, 0, size_mib * MIB)
        chunk = mmap.mmap(-1, MIB)
        chunk.write(os.urandom(MIB))
        for done in range(0, size_mib, 16):
            os.writev(fd, [chunk] * min(16, size_mib - done))
        os.fsync(fd)
    finally:
        os.close(fd)


def extents(path: Path) -> int:
    """Return how many extents a file has."""
    with path.open("rb") as file:
        answer = fcntl.ioctl(file, _FS_IOC_FIEMAP, _FIEMAP.pack(0, 1 << 62, 0))
    return int(_FIEMAP.unpack(answer)[2])


class Drive:
    """A file system that is mounted at `path`."""

    def __init__(self, device: Path, path: Path, options: str) -> None:
        self.path = path
        self._device, self._options = device, options
        self.remount()
        self._empty = shutil.disk_usage(path).used

    def remount(self) -> None:
        """Empty the caches of this file system alone."""
        if self.path.is_mount():
            _run("umount", self.path)
        _run("mount", "-o", self._options, self._device, self.path)

    def counters(self) -> dict[str, float]:
        """Return the device's totals (Linux, Documentation/block/stat.rst)."""
        stat = list(map(int, Path(f"/sys/block/{self._device.name}/stat").read_text().split()))
        reads = {"reads": stat[0], "read_kib": stat[2] / 2}
        return reads | {"writes": stat[4], "written_kib": stat[6] / 2, "flushes": stat[15]}

    def space(self) -> dict[str, float]:
        """Return the used space and, for ext4, the state of its allocator.

        Preallocated blocks are free to statvfs, but missing from the allocator's free lists.
        """
        usage = shutil.disk_usage(self.path)
        space = {"used_mib": (usage.used - self._empty) / MIB}
        groups = Path(f"/proc/fs/ext4/{self._device.name}/mb_groups")
        if groups.exists():
            rows = re.findall(r"^#\d+ *: (\d+) +(\d+)", groups.read_text(), re.MULTILINE)
            unlisted = usage.total - usage.used - 4096 * sum(int(free) for free, _ in rows)
            space["preallocated_mib"] = max(0, unlisted / MIB)
            space["free_fragments"] = sum(int(fragments) for _, fragments in rows)
        return space


@contextmanager
def fresh_drive(image: Path, kind: str) -> Iterator[Drive]:
    """Format the image, and mount it beside itself."""
    mkfs, options = FILE_SYSTEMS[kind]
    path = image.with_name("mnt")
    path.mkdir(exist_ok=True)
    device = Path(_run("losetup", "--find", "--show", "--direct-io=on", image))
    try:
        _run("wipefs", "--all", "--quiet", device)
        _run(*mkfs.split(), device)
        yield Drive(device, path, options)
    finally:
        if path.is_mount():
            _run("umount", "--lazy", path)
        _run("losetup", "--detach", device)
