"""Which of the cluster's disks an image is made of. It reads files, so all of it blocks."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress

from sheepfs.api.hypervisor.sightings import Device
from sheepfs.api.records import VdiInfo
from sheepfs.mount.worker_paths import front_of

_MAX_CHAIN = 200
"""libvirt's own limit for a chain of backing files."""
_QCOW2 = struct.Struct(">4sIQI")
"""The magic, the version, and the offset and length of the backing file's name."""


class ImageFiles:
    """Tells which files are the cluster's disks.

    Attributes:
        disks: by id.
    """

    def __init__(self, disks: Sequence[VdiInfo]) -> None:
        self.disks = {disk.id: disk for disk in disks}

    def disk_at(self, path: str) -> VdiInfo | None:
        """Return the disk that a file is. Raises OSError."""
        file = os.stat(path)
        if (disk := self.disks.get(file.st_ino)) is None:
            return None
        # In a mount the inode is the disk's id, but other file systems use the same numbers.
        owner = (disk.held_by or "").split(":", 2)
        host, mountpoint = owner[0], front_of(owner[-1])
        with suppress(OSError):
            if host == socket.gethostname() and os.stat(mountpoint).st_dev == file.st_dev:
                return disk
        is_named_so = os.path.basename(os.path.realpath(path)) == os.path.basename(disk.name)
        return disk if is_named_so else None

    def device(self, name: str, path: str, image_format: str, *, is_written: bool) -> Device:
        """Describe an image file, with all that its header names. A failure becomes its gap."""
        disks, written, gap, is_qcow2 = [], [], "", image_format == "qcow2"
        try:
            for depth in range(_MAX_CHAIN):
                if disk := self.disk_at(path):
                    disks.append(disk.id)
                    if is_written and not depth:
                        written.append(disk.id)
                else:
                    gap = f"{name}: {path} is not a disk of this cluster"
                path, is_qcow2 = backing_file(path) if is_qcow2 else ("", False)
                if not path:
                    break
        except OSError as error:
            gap = f"{name}: {path} cannot be read: {error.strerror}"
        return Device(name, tuple(disks), tuple(written), gap)


def backing_file(path: str) -> tuple[str, bool]:
    """Return the path of a qcow2 image's backing file, if any, and whether that is qcow2 too."""
    with open(path, "rb", buffering=0) as file:
        header = file.read(4096).ljust(_QCOW2.size)
        magic, _, offset, length = _QCOW2.unpack_from(header)
        if magic != b"QFI\xfb" or not 0 < offset < 1 << 32:
            return "", False
        name = os.pread(file.fileno(), min(length, 1023), offset).partition(b"\0")[0]
    # Only the header extension with the format counts: a guest can make a raw disk look like qcow2.
    is_qcow2 = b"\xe2\x79\x2a\xca\0\0\0\x05qcow2" in header
    return os.path.join(os.path.dirname(path), os.fsdecode(name)), is_qcow2
