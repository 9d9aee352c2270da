"""Changing the XML of a libvirt domain. Pure.

Source: https://libvirt.org/formatdomain.html.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from copy import deepcopy
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from sheepfs.admin.hypervisor import libvirt_elements
from sheepfs.admin.hypervisor.libvirt_elements import QEMU
from sheepfs.admin.hypervisor.libvirt_elements import format_of as format_of
from sheepfs.admin.hypervisor.libvirt_elements import source_of as source_of
from sheepfs.admin.hypervisor.vm_archive import TPM_BACKEND, VARSTORE

_EXCLUSIVE = {
    "devices/hostdev": "a device of the host",
    "devices/interface[@type='hostdev']": "a network card of the host",
    "devices/interface[@type='vhostuser']": "a vhost-user interface",
    "devices/tpm/backend[@type='passthrough']/..": "the host's TPM",
    "devices/tpm/backend[@type='external']/..": "an external TPM",
    "devices/filesystem": "a shared directory",
    "devices/memory/source/path/../..": "persistent memory",
    "devices/shmem": "shared memory",
    "devices/lease": "a lease",
    f"{QEMU}commandline": "extra arguments for QEMU",
    f"{QEMU}override": "overridden properties of devices",
}
"""Through these, a copy could change the original's data, or take what the original needs."""
_CHOSEN_BY_LIBVIRT = (
    "sysinfo/system/entry[@name='uuid']",
    "devices/interface/target",
    "devices/interface/virtualport[@type='openvswitch']/parameters",
    "devices/channel[@type='unix']/source",
    "devices/vsock/cid",
    "devices/*/log",
    "os/nvram/source[@file]",
    f"{TPM_BACKEND}/source[@type='dir']",
)
"""These must differ between two domains, and a domain works without them."""


def as_text(domain: Element) -> str:
    """Return the XML."""
    return ElementTree.tostring(domain, encoding="unicode")


def is_same(one: Element, other: Element) -> bool:
    """Return whether two definitions differ at most in their layout and generation ids."""

    def canonical(domain: Element) -> str:
        remove(domain := deepcopy(domain), "genid")
        return ElementTree.canonicalize(as_text(domain), strip_text=True)

    return canonical(one) == canonical(other)


def remove(root: Element, path: str) -> bool:
    """Remove the elements at a path, and return whether there were any."""
    parents = {child: parent for parent in root.iter() for child in parent}
    found = root.findall(path)
    for element in found:
        parents[element].remove(element)
    return bool(found)


def layers(disk: Element) -> Iterator[Element]:
    """Yield a disk and the files below it, such as `backingStore`, as far as they have sources."""
    return (each for each in disk.iter() if source_of(each))


def set_source(layer: Element, path: str) -> None:
    """Make a layer use a file."""
    layer.set("type", "file")
    for source in layer.findall("source"):
        kept = {key: text for key, text in source.items() if key == "startupPolicy"}
        source.attrib = {**kept, "file": path}


def is_cdrom(disk: Element) -> bool:
    """Return whether a disk is a medium that no guest can change."""
    return disk.get("device") == "cdrom"


def set_nvram(domain: Element, path: str) -> None:
    """Name the file with the UEFI variables."""
    if (varstore := domain.find(VARSTORE)) is not None:
        varstore.set("path", path)
        return
    if (nvram := domain.find("os/nvram")) is None:
        nvram = ElementTree.SubElement(domain.findall("os")[0], "nvram")
    if nvram.find("source") is None:
        nvram.text = path
    else:
        set_source(nvram, path)


def make_copy(domain: Element, name: str, uuid: str, sources: Mapping[str, str]) -> list[str]:
    """Turn a domain into one that can run beside it. Return what had to be left out.

    Args:
        sources: the new path for each source that was copied. With a disk, it must have all that
            the definition names below that disk. It must also have writable firmware.
    """
    domain.findall("name")[0].text, domain.findall("uuid")[0].text = name, uuid
    left_out = [what for path, what in _EXCLUSIVE.items() if remove(domain, path)]
    for path in _CHOSEN_BY_LIBVIRT:
        remove(domain, path)
    for nvram in domain.iterfind("os/nvram"):
        nvram.text = None
        nvram.attrib.pop("type", None)
    for varstore in domain.iterfind(VARSTORE):
        varstore.attrib.pop("path", None)
    for source in domain.iterfind(f"{TPM_BACKEND}/source"):
        source.set("path", f"{source.get('path')}-{uuid}")
    for number, mac in enumerate(domain.iterfind("devices/interface/mac")):
        digest = hashlib.sha256(f"{uuid}/{number}".encode()).digest()
        mac.set("address", f"52:54:00:{digest[:3].hex(':')}")
    for devices in domain.iterfind("devices"):
        _free_consoles(devices)
    return [*left_out, *_separate_data(domain, sources)]


def _separate_data(domain: Element, sources: Mapping[str, str]) -> Iterator[str]:
    """Point a copy at its own files. Remove and yield whatever else may hold the guest's data."""
    parents = {child: parent for parent in domain.iter() for child in parent}
    for element in list(libvirt_elements.holders(domain)):
        if element.tag == "disk" and source_of(element) in sources:
            remove(element, "mirror")
            for layer in list(layers(element)):
                set_source(layer, sources[source_of(layer)])
        elif element.tag == "loader":
            element.text = sources[libvirt_elements.path_of(element)]
        elif element.tag == "nvram":
            remove(element, "source")
            yield "the storage for UEFI variables"
        elif element.tag != "disk" and not libvirt_elements.is_medium(element):
            parents[element].remove(element)
            yield f"the device {libvirt_elements.name_of(element)}"
        elif source_of(element) and not libvirt_elements.is_medium(element):
            parents[element].remove(element)
            yield f"the disk {source_of(element)}"


def move_files(domain: Element, paths: Mapping[str, str]) -> None:
    """Give new paths to the files that are not disks, such as a kernel or writable firmware."""
    for element in libvirt_elements.holders(domain):
        place, path = libvirt_elements.path_element(element), libvirt_elements.path_of(element)
        if place is not None and path in paths:
            place.text = paths[path]


def _free_consoles(devices: Element) -> None:
    """Let libvirt choose the ports, sockets and terminals of a copy."""
    for device in devices:
        kind = device.get("type")
        if device.tag == "graphics" and kind in ("vnc", "spice"):
            for element in device.iter():
                for key in ("port", "tlsPort", "websocket", "socket"):
                    element.attrib.pop(key, None)
            device.set("autoport", "yes")
        elif device.tag in ("serial", "parallel", "console", "channel"):
            is_fixed = kind in ("file", "pipe", "dev", "unix", "tcp", "udp")
            if is_fixed and remove(device, "source"):
                remove(device, "protocol")
                device.set("type", "pty")
