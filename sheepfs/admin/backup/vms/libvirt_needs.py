"""What a domain needs of this host. libvirt itself would notice most of it only at the start."""

from __future__ import annotations

import json
import os
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from shutil import which
from xml.etree.ElementTree import Element

from sheepfs.admin.backup.vms import domain_xml
from sheepfs.admin.base.text import command, some_of
from sheepfs.admin.hypervisor import libvirt_elements
from sheepfs.admin.hypervisor.image_files import read_links
from sheepfs.admin.hypervisor.image_links import BACKING, DATA, HeaderError
from sheepfs.admin.hypervisor.vm_archive import TPM_BACKEND
from sheepfs.admin.transfer.files import file_errors
from sheepfs.core.errors import MALFORMED, SheepError

_FIRMWARE = "install the package ovmf, or qemu-efi-aarch64 on arm64"
_FIRMWARE_LISTS = Path("/usr/share/qemu/firmware"), Path("/etc/qemu/firmware")
_REMEDIES = {
    BACKING: "restore that, or give its new path with qemu-img rebase -u",
    DATA: "restore that, or mount the cluster at its former path",
}


async def missing_in_libvirt(domain: Element, virsh: Callable[..., Awaitable[str]]) -> list[str]:
    """Return the networks, volumes and secrets that libvirt lacks, each with its remedy."""
    problems = []

    async def ask(*words: str) -> str:
        try:
            return await virsh(*words)
        except SheepError:
            return ""

    for source in domain.iterfind("devices/interface[@type='network']/source[@network]"):
        name = source.attrib["network"]
        if not (info := await ask("net-info", f"--network={name}")):
            problems.append(f"libvirt has no network {name} (create it with virsh net-define)")
        elif "Active: yes" not in " ".join(info.split()):
            problems.append(f"the network {name} is stopped ({command('virsh net-start', name)})")
    for source in domain.iterfind("devices/disk//source[@pool]"):
        pool, volume = source.get("pool"), source.get("volume")
        if not await ask("vol-path", f"--pool={pool}", f"--vol={volume}"):
            problems.append(f"libvirt has no volume {volume} in a pool {pool}")
    secrets = [each.attrib["secret"] for each in domain.iterfind("devices//encryption[@secret]")]
    secrets += [each.attrib["uuid"] for each in domain.iterfind("devices//secret[@uuid]")]
    return problems + [
        f"libvirt lacks the secret {uuid}, which no backup has (add it with virsh secret-define)"
        for uuid in secrets
        if not await ask("secret-dumpxml", f"--secret={uuid}")
    ]


def missing_on_host(domain: Element, capabilities: Element) -> Iterator[str]:
    """Yield the programs, files and interfaces that this host lacks. Blocks."""
    # libvirt runs the emulator as soon as a domain is defined, so it must not be just any program.
    known = {os.path.realpath(each.text or "") for each in capabilities.iter("emulator")}
    for emulator in domain.iterfind("devices/emulator"):
        if len(emulator) or os.path.realpath(emulator.text or "") not in known:
            yield f"libvirt does not know the emulator {emulator.text}"
    if (loader := domain.findtext("os/loader")) and not os.path.exists(loader):
        yield f"the firmware {loader} is missing ({_firmware_remedy(domain, Path(loader))})"
    has_firmware = loader or any(any(folder.glob("*.json")) for folder in _FIRMWARE_LISTS)
    if domain.findall("os[@firmware='efi']") and not has_firmware:
        yield f"this host has no UEFI firmware ({_FIRMWARE})"
    if domain.findall(TPM_BACKEND) and not which("swtpm_setup"):
        yield "this host cannot emulate a TPM (install the package swtpm-tools)"
    for tag in libvirt_elements.BOOT_FILES:
        if (path := domain.findtext(f"os/{tag}")) and not os.path.exists(path):
            yield f"the {tag} {path} is missing"
    for kind, key in (("bridge", "bridge"), ("direct", "dev")):
        for source in domain.iterfind(f"devices/interface[@type='{kind}']/source[@{key}]"):
            if not os.path.exists(f"/sys/class/net/{source.get(key)}"):
                yield f"this host has no network interface {source.get(key)} (create it)"
    for disk in domain.iterfind("devices/disk"):
        yield from _missing_layers(disk)


def _firmware_remedy(domain: Element, loader: Path) -> str:
    """Newer releases of the package ovmf lack the firmware of 2 MiB, which older VMs use."""
    architecture = next((each.get("arch") for each in domain.iterfind("os/type")), None)
    installed = {*map(str, loader.parent.glob("*_CODE*")), *_listed_firmware(architecture)}
    if not (others := sorted(filter(os.path.exists, installed))):
        return _FIRMWARE
    return (
        f"copy it from a host that has it. This host has only {some_of(others)}, which may not fit"
        " the saved UEFI variables. To use such a file anyway, name it and its template in an"
        " edited --definition, and start the VM with virsh start --reset-nvram"
    )


def _listed_firmware(architecture: str | None) -> Iterator[str]:
    """Yield the UEFI firmware that QEMU's descriptors name for an architecture."""
    for file in (file for folder in _FIRMWARE_LISTS for file in folder.glob("*.json")):
        with suppress(OSError, *MALFORMED):
            listed = json.loads(file.read_bytes())
            is_fitting = any(each["architecture"] == architecture for each in listed["targets"])
            if is_fitting and "uefi" in listed["interface-types"]:
                yield str(listed["mapping"]["executable"]["filename"])


def _missing_layers(disk: Element) -> Iterator[str]:
    for layer in domain_xml.layers(disk):
        path = domain_xml.source_of(layer)
        if layer.get("type") not in ("file", "block"):
            continue
        if os.path.exists(path):
            overridden = libvirt_elements.layers_below(layer)
            yield from _missing_links(path, domain_xml.format_of(layer), overridden, set())
        else:
            yield f"the disk {path} is missing"


def _missing_links(
    image: str, image_format: str, overridden: Collection[str], seen: set[str]
) -> Iterator[str]:
    """Yield the files that an image's header names in vain. libvirt judges all other faults."""
    seen.add(os.path.realpath(image))
    with file_errors(image), suppress(HeaderError):
        for link in read_links(image, image_format):
            if link.role in overridden:
                continue
            path, its_format = link.locate(image)
            if not os.path.exists(path):
                yield f"{image} needs the {link.role} {path} ({_REMEDIES[link.role]})"
            elif os.path.realpath(path) not in seen:
                yield from _missing_links(path, its_format, (), seen)
