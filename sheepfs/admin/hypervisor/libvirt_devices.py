"""What a libvirt domain has that can hold its guest's data. It reads files, so it blocks."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from xml.etree.ElementTree import Element

from sheepfs.admin.hypervisor import libvirt_elements as elements
from sheepfs.admin.hypervisor import vm_archive
from sheepfs.admin.hypervisor.guests import Domain
from sheepfs.admin.hypervisor.image_files import ImageFiles, Parts
from sheepfs.admin.hypervisor.image_links import DATA, RAW
from sheepfs.admin.hypervisor.libvirt_elements import QEMU
from sheepfs.admin.hypervisor.sightings import Device, Sighting

PCI_DEVICES = Path("/sys/bus/pci/devices")
_PCI_CLASSES_WITHOUT_DATA = ("0x02", "0x03", "0x04", "0x12")
"""Network cards, graphics cards, sound cards and accelerators."""
_REASONS = {
    "filesystem": "no backup has the files of this shared directory",
    "hostdev": "no backup has what this device of the host stores",
    "redirdev": "no backup has what this redirected USB device stores",
    "tpm": "no backup has the state of a TPM that libvirt does not emulate itself",
    "nvram": "no backup has UEFI variables that are not in a file",
    f"{QEMU}commandline": "these extra arguments for QEMU may add storage that no backup has",
    f"{QEMU}override": "these overridden properties may add storage that no backup has",
}
_UNKNOWN = "sheepfs does not know this part of the definition, which may hold data"
_PATH_IN_ARGUMENT = re.compile(r"""(?:^|[=:]\s*"?)(/[^,"]+)""")


def read(files: ImageFiles, domain: Domain, logs: str, vm: Sighting) -> Callable[[str], bytes]:
    """Fill in the devices that a domain has now or at its next start, and return its packer."""
    with suppress(OSError):
        vm.last_run = os.stat(f"{logs}/{vm.name}.log").st_mtime
    reader = _Reader(files, domain.pools, elements.excluded_names(domain.definitions[-1]), vm)
    for definition in domain.definitions:
        for element in elements.holders(definition):
            reader.add(element)
    ids, media = reader.media | reader.needed, reader.media.keys() - reader.needed.keys()
    names = {vdi: files.disks[vdi].name for vdi in ids.values()}
    pack = partial(vm_archive.pack_libvirt, domain.xml, ids, names=names, media=media)
    return lambda cluster: pack(cluster=cluster)


class _Reader:
    """Turns the elements of one domain into its devices.

    Attributes:
        needed, media: the ids of the cluster's disks, by their paths or by `pool/volume`.
    """

    def __init__(
        self, files: ImageFiles, pools: Mapping[str, str], excluded: set[str], vm: Sighting
    ) -> None:
        self.needed: dict[str, int] = {}
        self.media: dict[str, int] = {}
        self._files = files
        self._pools = pools
        self._excluded = excluded
        self._vm = vm

    def add(self, element: Element) -> None:
        """Add the device that an element describes, unless it turns out to hold no data."""
        name, parts = elements.name_of(element), Parts()
        if element.tag == "disk":
            self._follow_disk(parts, element, name)
        else:
            self._follow_other(parts, element)
        if elements.is_medium(element):
            self.media |= parts.disks
            if parts.disks:  # It is backed up if a schedule names it, and is not missed otherwise.
                self._vm.add(Device(name, parts.device(name).disks, is_excluded=True))
            return
        self.needed |= parts.disks
        # The guest may switch to the target of a block job before the snapshots are taken.
        for mirror in element.iterfind("mirror"):
            self._follow_layer(parts, mirror, is_written=True)
        device = replace(parts.device(name), is_excluded=name in self._excluded)
        if device.disks or device.gap:
            self._vm.add(device)
        if parts.has_failed and not device.is_excluded:
            self._vm.error = device.gap

    def _follow_disk(self, parts: Parts, disk: Element, name: str) -> None:
        if disk.find("transient") is None:
            self._follow_layer(parts, disk, is_written=disk.find("readonly") is None)
            return
        # libvirt makes an overlay at each start, and refuses to start if a restore has left one.
        base = disk.find("backingStore") if ".TRANSIENT" in elements.source_of(disk) else None
        self._follow_layer(parts, disk if base is None else base, is_written=False)
        gap = f"{name}: the disk is transient, so the guest's changes to it are not kept"
        self._vm.add(Device(f"the changes to {name}", gap=gap, is_excluded=True))

    def _follow_layer(self, parts: Parts, layer: Element, *, is_written: bool) -> None:
        """Add an image and those below it. Where the XML names them, libvirt ignores the header."""
        source, path = elements.source_of(layer), self._path_of(layer)
        below = elements.layers_below(layer)
        if path:
            image_format = elements.format_of(layer)
            self._files.follow(parts, path, image_format, is_written=is_written, overridden=below)
            # The definition may know it as `pool/volume`.
            parts.disks = {source if key == path else key: vdi for key, vdi in parts.disks.items()}
        elif source:
            parts.reasons.append(f"{_described(layer)} is not a disk of this cluster")
        elif layer.get("type", "file") not in ("file", "block", "volume", "network", "dir"):
            parts.reasons.append(_UNKNOWN)
        for role, each in below.items():
            self._follow_layer(parts, each, is_written=is_written and role == DATA)

    def _path_of(self, layer: Element) -> str:
        """Return the path of a layer that may be a disk of the cluster, or an overlay on one."""
        source, kind = layer.find("source"), layer.get("type", "file")
        if source is None:
            return ""
        if kind == "file":
            # With `fdgroup`, QEMU gets an open file, and the path is only a label.
            return "" if source.get("fdgroup") else source.get("file", "")
        folder = self._pools.get(source.get("pool", ""), "")
        path = f"{folder}/{source.get('volume')}" if folder else source.get("dev", "")
        # A missing file may mean that the cluster is not mounted. A missing device does not.
        is_device = kind == "block" or path.startswith("/dev/")
        return "" if is_device and not os.path.exists(path) else path

    def _follow_other(self, parts: Parts, element: Element) -> None:
        if path := elements.path_of(element):
            self._files.follow(parts, path, element.get("format", RAW), is_written=True)
            # Only through virtio-pmem can the guest make the host flush such a file.
            if parts.disks and (element.tag == "pstore" or element.get("model") == "nvdimm"):
                parts.reasons.append(f"{path} is used as memory, so a snapshot may lack changes")
        elif not _is_harmless_card(element):
            source = elements.source_of(element) if element.tag == "filesystem" else ""
            reason = _REASONS.get(element.tag, _UNKNOWN)
            parts.reasons.append(f"{reason} ({source})" if source else reason)
        # A restore of another VM has to know of the disks that extra arguments name.
        for argument in elements.arguments_of(element):
            for path in _PATH_IN_ARGUMENT.findall(argument):
                found = Parts()
                image_format = "qcow2" if "format=qcow2" in argument else RAW
                self._files.follow(found, path, image_format, is_written=True)
                parts.disks |= found.disks
                parts.written |= found.written


def _described(layer: Element) -> str:
    """Name a source that is not a file of this host."""
    source, kind = elements.source_of(layer), layer.get("type", "file")
    for remote in layer.iterfind("source[@protocol]"):
        return f"the {remote.get('protocol')} disk {remote.get('name', 'on a server')}"
    return {"volume": f"the volume {source}", "nvme": "the host's NVMe drive"}.get(kind, source)


def _is_harmless_card(element: Element) -> bool:
    """Return whether an element passes through a PCI device of a class that stores nothing."""
    if address := elements.pci_address(element):
        with suppress(OSError):
            device_class = (PCI_DEVICES / address / "class").read_text()
            return device_class.startswith(_PCI_CLASSES_WITHOUT_DATA)
    return False
