"""Which of the cluster's disks an image is made of. It reads files, so all of it blocks."""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.base.text import printable
from sheepfs.admin.hypervisor import image_links
from sheepfs.admin.hypervisor.image_links import BACKING, DATA, HeaderError, Link
from sheepfs.admin.hypervisor.sightings import Device
from sheepfs.core.names import split_name
from sheepfs.mount.mountpoint import is_sheepfs
from sheepfs.mount.worker_paths import front_of
from sheepfs.runtime import mountinfo

_MAX_CHAIN = 200
"""libvirt's own limit for a chain of backing files."""
_MAX_REASONS = 3
"""For one device. A VMDK can have hundreds of extents."""


@dataclass(slots=True)
class Parts:
    """What has been found of one device so far."""

    disks: dict[str, int] = field(default_factory=dict)
    """The ids of the cluster's disks by their paths, the topmost image first."""
    written: set[int] = field(default_factory=set)
    reasons: list[str] = field(default_factory=list)
    """Why those disks are not the whole device."""
    has_failed: bool = False
    """A file could not be read, so the device may have more disks in the cluster."""
    missing: list[str] = field(default_factory=list)
    """See `Device.missing`."""

    def device(self, name: str) -> Device:
        """Return the device that these parts make."""
        ids, reasons = tuple(dict.fromkeys(self.disks.values())), [*dict.fromkeys(self.reasons)]
        if more := reasons[_MAX_REASONS:]:
            reasons[_MAX_REASONS:] = [f"it has {len(more)} more such files"]
        gap = printable(f"{name}: {'; '.join(reasons)}") if reasons else ""
        written = tuple(vdi for vdi in ids if vdi in self.written)
        return Device(name, ids, written, gap, missing=tuple(self.missing))


class ImageFiles:
    """Tells which files are the cluster's disks.

    Attributes:
        disks: by id.
    """

    def __init__(self, disks: Sequence[VdiInfo]) -> None:
        self.disks = {disk.id: disk for disk in disks}
        self._links: dict[tuple[str, str], list[Link]] = {}
        """By path and format, so that the base of many clones is read once."""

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
        """Describe an image file, with all that its header names. A failure becomes its gap.

        Args:
            image_format: as the VM's definition declares it. If it is empty, it is guessed.
        """
        parts = Parts()
        self.follow(parts, path, image_format, is_written=is_written)
        return parts.device(name)

    def follow(
        self,
        parts: Parts,
        path: str,
        image_format: str,
        *,
        is_written: bool,
        overridden: Collection[str] = (),
    ) -> None:
        """Add an image to `parts`, and all that its header names.

        Args:
            overridden: the roles (`BACKING`, `DATA`) for which the VM's definition replaces what
                this image's header says.
        """
        above: set[str] = set()
        try:
            while (real := os.path.realpath(path)) not in above and len(above) < _MAX_CHAIN:
                above.add(real)
                self._add(parts, path, is_written)
                links = [e for e in self._links_of(path, image_format) if e.role not in overridden]
                for link in (each for each in links if each.role == DATA):
                    self._add_data_file(parts, link, path, is_written)
                backing = next((each for each in links if each.role == BACKING), None)
                if backing is None:
                    return
                path, image_format = backing.locate(path)
                is_written, overridden = False, ()
            parts.reasons.append(f"its chain of backing files does not end at {path}")
        except HeaderError as error:
            parts.reasons.append(f"{path} {error}")
        except OSError as error:
            parts.reasons.append(f"{path} cannot be read: {error.strerror}")
            parts.has_failed = True
            if isinstance(error, FileNotFoundError):
                parts.missing.append(os.path.realpath(path))

    def _add_data_file(self, parts: Parts, link: Link, image: str, is_written: bool) -> None:
        try:
            path, _ = link.locate(image)
        except HeaderError as error:
            parts.reasons.append(f"{image} {error}")
        else:
            self.follow(parts, path, image_links.RAW, is_written=is_written)

    def _add(self, parts: Parts, path: str, is_written: bool) -> None:
        if disk := self.disk_at(path):
            parts.disks[path] = disk.id
            if is_written:
                parts.written.add(disk.id)
        elif self._is_snapshot(Path(path).resolve()):
            parts.reasons.append(
                f"{path} is a snapshot, and only disks are backed up with a VM (make a disk of it"
                " with sheepctl vdi clone, and use that in its place)"
            )
        else:
            parts.reasons.append(f"{path} is not a disk of this cluster")

    def _is_snapshot(self, path: Path) -> bool:
        name, tag = split_name(path.name)
        if not tag:
            return False
        with suppress(FileNotFoundError):
            return self.disk_at(str(path.with_name(name))) is not None
        # A snapshot can outlive its disk.
        return any(is_sheepfs(e) and path.is_relative_to(e.path) for e in mountinfo.read())

    def _links_of(self, path: str, image_format: str) -> list[Link]:
        if (path, image_format) not in self._links:
            self._links[path, image_format] = read_links(path, image_format)
        return self._links[path, image_format]


def read_links(path: str, image_format: str) -> list[Link]:
    """Return the files that an image names. Raises HeaderError and OSError."""
    if image_format in image_links.SELF_CONTAINED:
        return []
    # A header can name anything, and merely opening a tape drive or a watchdog has effects.
    if stat.S_IFMT(os.stat(path).st_mode) not in (stat.S_IFREG, stat.S_IFBLK):
        raise HeaderError("is not an image file")
    with open(path, "rb") as file:
        return image_links.links(file.read(image_links.HEAD_BYTES), image_format)
