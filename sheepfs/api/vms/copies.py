"""The plan for restoring a VM under another name, beside the original.

Always holds:
- Neither the copy's definition nor its qcow2 headers name a disk of the original.
- Names, UUID and MAC addresses follow from the new name, so a repeated restore makes the same copy.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from uuid import UUID, uuid5

from sheepfs.api.backups.points import Point
from sheepfs.api.hypervisor import vm_archive
from sheepfs.api.hypervisor.vm_archive import LIBVIRT, Archive, SavedDisk
from sheepfs.api.vms import backing, domain_xml, proxmox_config
from sheepfs.core.errors import UsageError
from sheepfs.core.names import folder_of
from sheepfs.metadata.vm_sets import proxmox_vm

ReadPoint = Callable[[Point, int], Awaitable[bytes]]
"""Returns a point's first bytes."""
_PROXMOX_TEMPLATE = re.compile(r"\.\./(\d+)/base-\1-[^/]+")


class Copy:
    """What differs between a VM's backup and its copy. Raises UsageError for a wrong name.

    Attributes:
        names: the name of each disk of the copy, by the original disk's name.
        key: the copy's `VmSet.vm_key`.
    """

    def __init__(
        self, old: str, new: str, points: Sequence[Point], archive: Archive | None
    ) -> None:
        self.name = new
        self._old = old
        self._points = {point.name: point for point in points}
        self._archive = archive
        if archive:
            self.is_proxmox = archive.kind != LIBVIRT
        else:
            self.is_proxmox = all(proxmox_vm(name) == old for name in self._points)
        if self.is_proxmox:
            vm_archive.check_vmid(new)
            if int(new) < 100:
                raise UsageError("Proxmox VE reserves the VMIDs below 100")
        else:
            vm_archive.check_domain_name(new)
        self.key = str(uuid5(UUID(archive.uuid), new)) if archive and archive.uuid else new
        self.names = {name: self._renamed(name) for name in self._points}
        if len({*self.names, *self.names.values()}) < 2 * len(self.names):
            raise UsageError(
                f"the disks of {new} would clash with those of {old}: use another name"
            )
        self._sources = sources_in(archive, points) if archive else {}

    def _renamed(self, disk: str) -> str:
        if self.is_proxmox:
            return proxmox_config.renumbered(disk, self.name)
        word = rf"(?<![^/]){re.escape(self._old)}"
        folder, file = posixpath.split(disk)
        new_folder = re.sub(rf"{word}(?![^/])", lambda _: self.name, folder)
        new_file = re.sub(rf"{word}(?![A-Za-z0-9])", lambda _: self.name, file)
        if (new_folder, new_file) == (folder, file):
            new_file = f"{self.name}-{file}"
        return posixpath.join(new_folder, new_file)

    async def headers(self, read: ReadPoint) -> dict[str, bytes]:
        """Return new first bytes for each overlay, by its new name. Raises UsageError."""
        headers, images = {}, self._images()
        for name in images:  # It grows by the backing files that are found.
            head = await read(self._points[name], backing.HEAD_BYTES)
            if backing.has_data_file(head):
                raise self._refusal(f"{name} keeps its data in an external file")
            if not (file := backing.backing_file(head)):
                continue
            if base := self._member(name, file):
                # Relative, so that it is right wherever the cluster is mounted.
                path = posixpath.relpath(f"/{self.names[base]}", f"/{folder_of(self.names[name])}")
                if ":" in path:  # QEMU would take the part before it for a protocol.
                    path = f"./{path}"
                headers[self.names[name]] = backing.with_backing_file(head, path)
                if base not in images and not backing.is_backed_by_raw(head):
                    images.append(base)
            elif not (self.is_proxmox and _PROXMOX_TEMPLATE.fullmatch(file)):
                raise self._refusal(f"{name} has the backing file {file}, which this backup lacks")
        return headers

    def _images(self) -> list[str]:
        """Return the disks that may be qcow2 images. A raw disk's first bytes are the guest's."""
        if self._archive is None or self.is_proxmox:
            return [name for name in self._points if not name.endswith(".raw")]
        images = []
        for disk in vm_archive.parse_domain(self._archive.definition).iterfind("devices/disk"):
            name, kind = self._sources.get(domain_xml.source_of(disk)), domain_xml.format_of(disk)
            if name and kind == "qcow2":
                images.append(name)
            elif name and kind != "raw":
                raise self._refusal(f"{name} has the format {kind}, which may name other files")
        return images

    def _member(self, overlay: str, file: str) -> str | None:
        """Return the disk of the backup that an overlay's backing file is."""
        paths = (source for source, name in self._sources.items() if name == overlay)
        path = posixpath.join(posixpath.dirname(next(paths, "")), file)
        name = posixpath.normpath(posixpath.join(folder_of(overlay), file))
        return self._sources.get(path) or (name if name in self._points else None)

    def _refusal(self, why: str) -> UsageError:
        return UsageError(
            f"a copy of {self._old} could change the original, because {why}. Restore its disks"
            " with sheepctl backup restore --name, and relink them with qemu-img"
        )

    def archive(self, cluster: str, ids: Mapping[str, int]) -> tuple[Archive, list[str]]:
        """Return the copy's archive, and what it leaves out. `ids` has its disks, by name."""
        old = self._archive
        assert old is not None
        if self.is_proxmox:
            config, left_out = proxmox_config.make_copy(old.definition, self.name, self._points)
            return replace(old, name=self.name, definition=config), left_out
        # `vm define` replaces these paths with those in its host's mount.
        paths = {name: f"/mnt/vdis/{name}" for name in ids}
        sources = {source: paths[self.names[name]] for source, name in self._sources.items()}
        domain = vm_archive.parse_domain(old.definition)
        left_out = domain_xml.make_copy(domain, self.name, self.key, sources)
        disks = {paths[name]: SavedDisk(vdi, name) for name, vdi in ids.items()}
        xml = domain_xml.as_text(domain)
        return Archive(LIBVIRT, self.name, xml, old.files, disks, cluster), left_out


def sources_in(archive: Archive, points: Sequence[Point]) -> dict[str, str]:
    """Return the name of the disk for each of a domain's sources that has one of these points."""
    found = {}
    for source, disk in archive.disks.items():
        by_id = (point for point in points if point.disk == f"{archive.cluster}/{disk.id}")
        # A restored VM's archive has the former ids until its host saves it again.
        by_name = (point for point in points if point.name == disk.name)
        if point := next(by_id, None) or next(by_name, None):
            found[source] = point.name
    return found
