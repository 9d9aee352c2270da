"""The plan for restoring a VM under another name, beside the original.

Always holds:
- Neither the copy's definition nor its images' headers name a file of the original, except for
  those that no guest writes: CD images, kernels and the templates of Proxmox VE.
- Names, UUID and MAC addresses follow from the new name, so a repeated restore makes the same copy.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple
from uuid import UUID, uuid5
from xml.etree.ElementTree import Element

from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.vms import backing, domain_xml, proxmox_config
from sheepfs.admin.hypervisor import image_links, libvirt_elements, vm_archive
from sheepfs.admin.hypervisor.image_links import BACKING, RAW, UNDECLARED, HeaderError, Link
from sheepfs.admin.hypervisor.vm_archive import LIBVIRT, Archive, SavedDisk
from sheepfs.core.errors import UsageError
from sheepfs.core.names import folder_of
from sheepfs.metadata.vm_sets import proxmox_vm

ReadPoint = Callable[[Point, int], Awaitable[bytes]]
"""Returns a point's first bytes."""
_PROXMOX_TEMPLATE = re.compile(r"(?:^|/)(\d+)/base-\1-[^/]+$")


class _Image(NamedTuple):
    """A disk of the backup, as the original opens it."""

    name: str
    format: str
    below: Element | None = None
    """The definition's `backingStore` for it, which counts in place of what its header says."""


class Copy:
    """What differs between a VM's backup and its copy. Raises UsageError for a wrong name.

    Attributes:
        names: the name of each disk of the copy, by the original disk's name.
        shared: the disks that the copy reads together with the original. They keep their names.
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
            own = (name for name in self._points if not self._is_others_template(name))
            self.is_proxmox = all(proxmox_vm(name) == old for name in own)
        if self.is_proxmox:
            vm_archive.check_vmid(new)
            if int(new) < 100:
                raise UsageError("Proxmox VE reserves the VMIDs below 100")
        else:
            vm_archive.check_domain_name(new)
        self.key = _key_of_copy(archive, new) if archive else new
        self._sources = sources_in(archive, points) if archive else {}
        self.shared = self._shared(points)
        renamed = {name: self._renamed(name) for name in self._points if name not in self.shared}
        if len({*self._points, *renamed.values()}) < len(self._points) + len(renamed):
            raise UsageError(
                f"the disks of {new} would clash with those of {old}: use another name"
            )
        self.names = {name: renamed.get(name, name) for name in self._points}

    def _shared(self, points: Sequence[Point]) -> set[str]:
        if self.is_proxmox:
            return {n for n in self._points if self._is_others_template(n) or _is_proxmox_cd(n)}
        if self._archive is None:
            return set()
        media = _names_of(self._archive.media, self._archive.cluster, points)
        return {*media.values()} - {*self._sources.values()}

    def _is_others_template(self, name: str) -> bool:
        return bool(_PROXMOX_TEMPLATE.search(name)) and proxmox_vm(name) != self._old

    def _renamed(self, disk: str) -> str:
        if self.is_proxmox:
            return proxmox_config.renumbered(disk, self.name, self._old)
        word = rf"(?<![^/]){re.escape(self._old)}"
        folder, file = posixpath.split(disk)
        new_folder = re.sub(rf"{word}(?![^/])", lambda _: self.name, folder)
        new_file = re.sub(rf"{word}(?![A-Za-z0-9])", lambda _: self.name, file)
        if (new_folder, new_file) == (folder, file):
            new_file = f"{self.name}-{file}"
        return posixpath.join(new_folder, new_file)

    async def headers(self, read: ReadPoint) -> dict[str, bytes]:
        """Return new first bytes for each overlay, by its new name. Raises UsageError."""
        headers, images = {}, [*self._top_images()]
        for image in images:  # It grows by the backing files that are found.
            is_plain = image.format in image_links.SELF_CONTAINED
            head = b"" if is_plain else await read(self._points[image.name], backing.HEAD_BYTES)
            link = self._backing_link(image, head)
            base = self._base_of(image, link)
            if base and base not in images and base.name not in self.shared:
                images.append(base)
            # Only a template of Proxmox VE stays in the header as it is.
            if link and (base or image.below is not None):
                path = self._path_from(image.name, base.name) if base else ""
                headers[self.names[image.name]] = backing.with_backing_file(head, path)
        return headers

    def _top_images(self) -> Iterator[_Image]:
        """Yield the disks that the VM opens itself. A raw disk's first bytes are the guest's."""
        if self._archive is None or self.is_proxmox:
            for name in self._points:
                if name not in self.shared and not name.endswith(".raw"):
                    yield _Image(name, UNDECLARED)
            return
        for element in libvirt_elements.holders(vm_archive.parse_domain(self._archive.definition)):
            if element.tag == "loader":
                if (path := libvirt_elements.path_of(element)) not in self._sources:
                    raise self._refusal(f"it writes to the firmware {path}, which the backup lacks")
                yield _Image(self._sources[path], element.get("format", RAW))
            elif element.tag == "disk" and domain_xml.source_of(element) in self._sources:
                yield self._image_of(element)

    def _image_of(self, layer: Element) -> _Image:
        if (source := domain_xml.source_of(layer)) not in self._sources:
            raise self._refusal(f"it has the backing file {source}, which this backup lacks")
        if layer.findall("source/dataStore"):
            raise self._refusal(f"{self._sources[source]} keeps its data in an external file")
        image_format = domain_xml.format_of(layer)
        return _Image(self._sources[source], image_format, layer.find("backingStore"))

    def _backing_link(self, image: _Image, head: bytes) -> Link | None:
        """Return the backing file in a header. Refuse a header that cannot be changed safely."""
        image_format = image.format or image_links.guess_format(head)
        try:
            links = image_links.links(head, image_format)
        except HeaderError as error:
            raise self._refusal(f"{image.name} {error}") from error
        # QEMU looks for a data file in its own working directory, so no name fits every host.
        if any(link.role != BACKING for link in links):
            raise self._refusal(f"{image.name} keeps its data in an external file")
        if links and image_format != "qcow2":
            raise self._refusal(f"{image.name} is an overlay in the format {image_format}")
        return links[0] if links else None

    def _base_of(self, image: _Image, link: Link | None) -> _Image | None:
        """Return the disk of the backup that lies below an image, if the copy needs its own."""
        if image.below is not None:
            return self._image_of(image.below) if domain_xml.source_of(image.below) else None
        if link is None:
            return None
        if self.is_proxmox and link.name.startswith("../") and _PROXMOX_TEMPLATE.search(link.name):
            return None
        sources = (source for source, name in self._sources.items() if name == image.name)
        try:
            path, image_format = link.locate(next(sources, ""))
            name = posixpath.normpath(link.locate(image.name)[0])
        except HeaderError as error:
            raise self._refusal(f"{image.name} {error}") from error
        if path in self._sources:
            return _Image(self._sources[path], image_format)
        if name in self._points:
            return _Image(name, image_format)
        why = "which this backup lacks" if self._archive else "and no definition says what that is"
        raise self._refusal(f"{image.name} has the backing file {path}, {why}")

    def _path_from(self, overlay: str, base: str) -> str:
        """Return a relative path, so that it is right wherever the cluster is mounted."""
        path = posixpath.relpath(f"/{self.names[base]}", f"/{folder_of(self.names[overlay])}")
        # QEMU would take the part before a colon for a protocol.
        return f"./{path}" if ":" in path else path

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
            copied = self._points.keys() - self.shared
            config, left_out = proxmox_config.make_copy(
                old.definition, self.name, copied, self._old
            )
            disks = {name: SavedDisk(vdi, name) for name, vdi in ids.items()}
            new = replace(old, name=self.name, definition=config, disks=disks, cluster=cluster)
            return new, left_out
        # `vm define` replaces these paths with those in its host's mount.
        paths = {name: f"/mnt/vdis/{name}" for name in ids}
        sources = {source: paths[self.names[name]] for source, name in self._sources.items()}
        domain = vm_archive.parse_domain(old.definition)
        left_out = domain_xml.make_copy(domain, self.name, self.key, sources)
        disks = {paths[n]: SavedDisk(vdi, n) for n, vdi in ids.items() if n not in self.shared}
        media = {
            source: SavedDisk(ids.get(disk.name, disk.id), disk.name)
            for source, disk in old.media.items()
            if disk.name in ids or cluster == old.cluster
        }
        xml = domain_xml.as_text(domain)
        return Archive(LIBVIRT, self.name, xml, old.files, disks, cluster, media), left_out


def _key_of_copy(original: Archive, name: str) -> str:
    if original.kind == LIBVIRT:
        return str(uuid5(UUID(original.uuid), name))
    return proxmox_config.key_of_copy(original.definition, name)


def _is_proxmox_cd(name: str) -> bool:
    return f"/{folder_of(name)}".endswith("/template/iso")


def sources_in(archive: Archive, points: Sequence[Point]) -> dict[str, str]:
    """Return the name of the disk for each of a domain's sources that has one of these points."""
    return _names_of(archive.disks, archive.cluster, points)


def _names_of(
    disks: Mapping[str, SavedDisk], cluster: str, points: Sequence[Point]
) -> dict[str, str]:
    found = {}
    for source, disk in disks.items():
        by_id = (point for point in points if point.disk == f"{cluster}/{disk.id}")
        # A restored VM's archive has the former ids until its host saves it again.
        by_name = (point for point in points if point.name == disk.name)
        if point := next(by_id, None) or next(by_name, None):
            found[source] = point.name
    return found
