"""Which elements of a libvirt domain can hold its guest's data, and what they are called. Pure.

Always holds: an element counts as holding data unless it is listed here as holding none.
Source: libvirt 12.9, docs/formatdomain.rst and src/conf/schemas/domaincommon.rng.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from xml.etree.ElementTree import Element

from sheepfs.admin.hypervisor.image_links import BACKING, DATA

QEMU = "{http://libvirt.org/schemas/domain/qemu/1.0}"
EXCLUSIONS = "metadata/{urn:sheepfs:backup}exclude"
"""Its text has the names of the devices that need no backup."""
BOOT_FILES = ("kernel", "initrd", "dtb", "shim")
"""Children of `os` whose text is the path of a file that the guest only reads."""

_SETTINGS = {
    *("name", "uuid", "hwuuid", "genid", "title", "description", "metadata", "sysinfo"),
    *("memory", "maxMemory", "currentMemory", "memoryBacking", "memtune", "numatune"),
    *("cpu", "vcpu", "vcpus", "cputune", "iothreads", "iothreadids", "defaultiothread"),
    *("blkiotune", "throttlegroups", "resource", "clock", "features", "pm", "perf", "idmap"),
    *("on_poweroff", "on_reboot", "on_crash", "on_lockfailure"),
    *("seclabel", "keywrap", "launchSecurity", "iommufd", "os", "devices"),
    *(f"{QEMU}capabilities", f"{QEMU}deprecation"),
}
_BOOT_SETTINGS = {"type", "firmware", "boot", "bootmenu", "bios", "smbios", "acpi", "cmdline"}
_DEVICES_WITHOUT_DATA = {
    *("emulator", "controller", "hub", "interface", "vsock", "lease", "iommu", "crypto", "rng"),
    *("graphics", "video", "input", "sound", "audio", "smartcard", "redirfilter"),
    *("serial", "parallel", "console", "channel", "watchdog", "panic", "memballoon", "shmem"),
    "nvram",  # That of a pSeries guest, which QEMU keeps only in memory.
}
_KINDS_WITHOUT_DATA = (
    "devices/memory[@model='dimm']",
    "devices/memory[@model='virtio-mem']",
    "devices/memory[@model='sgx-epc']",
    "devices/filesystem[@type='ram']",
    # Through these, a viewer lends its own USB devices for a while.
    "devices/redirdev[@type='spicevmc']",
    "devices/redirdev[@type='dbus']",
)
_SAVED_WITH_THE_DEFINITION = ("os/varstore", "devices/tpm/backend[@type='emulator']/..")
_OPTIONS_WITHOUT_DATA = {
    *("-cpu", "-smp", "-smbios", "-fw_cfg", "-acpitable", "-rtc", "-overcommit"),
    *("-netdev", "-audiodev", "-display", "-spice", "-vnc", "-gdb"),
}
"""Options of QEMU that take one value."""


def holders(domain: Element) -> Iterator[Element]:
    """Yield each element that may hold data which the domain's archive does not."""
    paths = *_KINDS_WITHOUT_DATA, *_SAVED_WITH_THE_DEFINITION
    harmless = {element for path in paths for element in domain.iterfind(path)}
    for path, known in (
        ("devices/*", _DEVICES_WITHOUT_DATA),
        ("os/*", _BOOT_SETTINGS),
        ("*", _SETTINGS),
    ):
        for element in domain.iterfind(path):
            if element.tag not in known and element not in harmless and _may_hold_data(element):
                yield element


def _may_hold_data(element: Element) -> bool:
    if element.tag == "loader":  # Writable firmware keeps the UEFI variables in its own file.
        is_writable = element.get("type") == "pflash" and element.get("readonly") != "yes"
        return is_writable and bool(path_of(element))
    if element.tag == "nvram":  # The archive has those that are in a file.
        return any(not source.get("file") for source in element.iterfind("source"))
    if element.tag == f"{QEMU}commandline":
        return not _OPTIONS_WITHOUT_DATA.issuperset(arguments_of(element)[::2])
    if element.tag == f"{QEMU}override":  # Only a text can name a file or a drive.
        return bool(element.findall(f".//{QEMU}property[@type='string']"))
    return True


def arguments_of(commandline: Element) -> list[str]:
    """Return the extra arguments for QEMU."""
    return [each.get("value", "") for each in commandline.iterfind(f"{QEMU}arg")]


def excluded_names(domain: Element) -> set[str]:
    """Return the names of the devices that the administrator has excluded from backups."""
    return {name for each in domain.iterfind(EXCLUSIONS) for name in (each.text or "").split()}


def name_of(element: Element) -> str:
    """Return one word for a device. It stays the same when other devices come and go."""
    match element.tag:
        case "disk":
            words = _values(element, "target", "dev")
        case "filesystem":
            words = ["filesystem", *_values(element, "target", "dir")]
        case "memory":
            words = [element.get("model", "memory"), path_of(element)]
        case "hostdev":
            words = [element.get("type", "hostdev"), *_host_address(element)]
        case _:
            words = [element.tag.replace(QEMU, "qemu:").rpartition("}")[2]]
    return re.sub(r"\s", "_", ":".join(filter(None, words))) or element.tag


def _values(element: Element, path: str, *keys: str) -> list[str]:
    return [each.attrib[key] for each in element.iterfind(path) for key in keys if each.get(key)]


def _host_address(hostdev: Element) -> list[str]:
    if address := pci_address(hostdev):
        return [address]
    # Only a running domain shows the address of a USB device that is chosen by its product.
    if ids := _values(hostdev, "source/vendor", "id") + _values(hostdev, "source/product", "id"):
        return [each.removeprefix("0x") for each in ids]
    return [
        *_values(hostdev, "source", "name", "wwpn"),
        *_values(hostdev, "source/adapter", "name"),
        *_values(hostdev, "source/address", "uuid", "bus", "device", "target", "unit"),
    ]


def pci_address(hostdev: Element) -> str:
    """Return the address of a PCI device of the host as Linux writes it; empty for any other."""
    if hostdev.get("type") == "pci" and (address := hostdev.find("source/address")) is not None:
        with suppress(ValueError):
            numbers = (int(address.get(k, "0"), 0) for k in ("domain", "bus", "slot", "function"))
            return "{:04x}:{:02x}:{:02x}.{:x}".format(*numbers)
    return ""


def path_element(element: Element) -> Element | None:
    """Return the element whose text is the file of a device other than a disk, if it has one."""
    if element.tag in ("loader", *BOOT_FILES):
        return element
    place = {"memory": "source/path", "pstore": "path"}.get(element.tag)
    return element.find(place) if place else None


def path_of(element: Element) -> str:
    """Return the text of `path_element`; empty if there is none."""
    found = path_element(element)
    return "" if found is None else (found.text or "").strip()


def is_medium(element: Element) -> bool:
    """Return whether an element is something to boot or install from, which no guest changes."""
    if element.tag != "disk":
        return element.tag in BOOT_FILES
    is_removable = element.get("device") == "floppy" or source_of(element).endswith(".iso")
    return element.get("device") == "cdrom" or (is_removable and bool(element.findall("readonly")))


def layers_below(layer: Element) -> dict[str, Element]:
    """Return a layer's data file and backing file by role, where the XML overrides the header."""
    paths = {DATA: "source/dataStore", BACKING: "backingStore"}
    return {role: below for role, path in paths.items() for below in layer.iterfind(path)}


def source_of(layer: Element) -> str:
    """Return a layer's path, its `pool/volume`, or its name on a server; empty if it has none."""
    source = layer.find("source")
    if source is None:
        return ""
    if source.get("pool"):
        return f"{source.get('pool')}/{source.get('volume')}"
    names = (source.get(key) for key in ("file", "dev", "dir", "path", "name", "protocol", "type"))
    return next(filter(None, names), "")


def format_of(layer: Element) -> str:
    """Return a layer's format. libvirt never probes one, because a guest could fake a header."""
    named = layer.findall("driver[@type]") + layer.findall("format[@type]")
    return named[0].attrib["type"] if named else "raw"
