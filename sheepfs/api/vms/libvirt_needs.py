"""What a domain needs of this host. libvirt itself would notice most of it only at the start."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from shutil import which
from xml.etree.ElementTree import Element

from sheepfs.api.hypervisor.vm_archive import TPM_BACKEND
from sheepfs.api.text import command
from sheepfs.api.transfer.files import file_errors
from sheepfs.api.vms import backing, domain_xml
from sheepfs.core.errors import SheepError

_FIRMWARE = "install the package ovmf, or qemu-efi-aarch64 on arm64"
_FIRMWARE_LISTS = Path("/usr/share/qemu/firmware"), Path("/etc/qemu/firmware")
_MAX_CHAIN = 200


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
        yield f"the firmware {loader} is missing ({_FIRMWARE})"
    has_firmware = loader or any(any(folder.glob("*.json")) for folder in _FIRMWARE_LISTS)
    if domain.findall("os[@firmware='efi']") and not has_firmware:
        yield f"this host has no UEFI firmware ({_FIRMWARE})"
    if domain.findall(TPM_BACKEND) and not which("swtpm_setup"):
        yield "this host cannot emulate a TPM (install the package swtpm-tools)"
    for tag in ("kernel", "initrd"):
        if (path := domain.findtext(f"os/{tag}")) and not os.path.exists(path):
            yield f"the {tag} {path} is missing"
    for kind, key in (("bridge", "bridge"), ("direct", "dev")):
        for source in domain.iterfind(f"devices/interface[@type='{kind}']/source[@{key}]"):
            if not os.path.exists(f"/sys/class/net/{source.get(key)}"):
                yield f"this host has no network interface {source.get(key)} (create it)"
    for disk in domain.iterfind("devices/disk"):
        yield from _missing_layers(disk)


def _missing_layers(disk: Element) -> Iterator[str]:
    for layer in domain_xml.layers(disk):
        path = domain_xml.source_of(layer)
        if layer.get("type") not in ("file", "block"):
            continue
        if not os.path.exists(path):
            yield f"the disk {path} is missing"
        elif domain_xml.format_of(layer) == "qcow2" and layer.find("backingStore") is None:
            yield from _missing_backing_file(path)


def _missing_backing_file(path: str) -> Iterator[str]:
    for _ in range(_MAX_CHAIN):
        with file_errors(path), open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            name = backing.backing_file(file.read(backing.HEAD_BYTES))
        if not name or ":" in name.partition("/")[0]:  # Such as nbd://, which is not a file.
            return
        overlay, path = path, os.path.join(os.path.dirname(path), name)
        if not os.path.exists(path):
            yield (
                f"{overlay} needs the backing file {path} (restore that, or give its new path with"
                " qemu-img rebase -u)"
            )
            return
