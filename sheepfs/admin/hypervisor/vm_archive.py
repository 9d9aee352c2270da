"""What a VM needs besides its disks, as the bytes that its state disk holds.

Format 1 is a header (`_HEADER`), and then one zlib stream. The stream has a line of JSON with the
fields of `Archive`, in which `files` gives each file's length. The files follow in that order.

Always holds:
- A file in an archive has a role, but no path, owner or mode. Whoever unpacks it chooses those.
- Equal state gives equal bytes, so an unchanged VM adds nothing to a backup.
Source: libvirt's src/qemu/qemu_tpm.c; Proxmox's VZDump/QemuServer.pm.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import stat
import struct
import zlib
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Self
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from sheepfs.core.errors import MALFORMED, SheepError, UsageError

FORMAT = 1
MAX_BYTES = 16 << 20
"""The limit of a packed archive. A PC with UEFI and a TPM needs about 10 KB."""
MAX_UNPACKED_BYTES = 80 << 20
"""The UEFI variables of an arm64 guest take 64 MiB, which are nearly all padding."""
_MAX_JSON_BYTES = 4 << 20
_MAGIC = b"sheep-vm"
_HEADER = struct.Struct(">8sII32s")
"""The magic, the format, and the length and SHA-256 of the zlib stream."""
HEADER_BYTES = _HEADER.size

LIBVIRT_STATE = Path("/var/lib/libvirt")
PROXMOX_CONFIG = Path("/etc/pve")

LIBVIRT = "libvirt"
PROXMOX_KINDS = ("qemu-server", "lxc")
"""VMs and containers, named like the folders of their configurations."""
NVRAM, TPM, FIREWALL = "nvram", "tpm", "firewall"
TPM_BACKEND = "devices/tpm/backend[@type='emulator']"
VARSTORE = "os/varstore"
"""From libvirt 12.1, a domain may have this in place of `os/nvram`. Its role is `NVRAM` too."""


class ArchiveError(SheepError):
    """A VM's state cannot be packed whole, or an archive is not valid."""


class SavedDisk(NamedTuple):
    """A disk's id and name when the archive was made."""

    id: int
    name: str


@dataclass(frozen=True, slots=True)
class Archive:
    """The state of one VM."""

    kind: str
    """`LIBVIRT`, or one of `PROXMOX_KINDS`."""
    name: str
    """The domain's name, or the VMID."""
    definition: str = field(repr=False)
    """The domain's XML, or the text of VMID.conf."""
    files: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """By role: `NVRAM`, `TPM` or `FIREWALL`."""
    disks: Mapping[str, SavedDisk] = field(default_factory=dict)
    """A domain's disks in the cluster, by their paths or by `pool/volume`."""
    cluster: str = ""
    """The id of the cluster in which `disks` have those ids."""
    media: Mapping[str, SavedDisk] = field(default_factory=dict)
    """Like `disks`, for CD images and kernels. They need no backup, so they may be missing."""

    @property
    def uuid(self) -> str:
        """Of a libvirt domain; else empty."""
        return parse_domain(self.definition).findtext("uuid", "") if self.kind == LIBVIRT else ""

    def encode(self) -> bytes:
        """Pack it. Raises ArchiveError if it is too large."""
        files = dict(sorted(self.files.items()))
        content = {name: getattr(self, name) for name in ("kind", "name", "definition", "cluster")}
        content["disks"] = dict(sorted(self.disks.items()))
        if self.media:
            content["media"] = dict(sorted(self.media.items()))
        content["files"] = {role: len(data) for role, data in files.items()}
        line = json.dumps(content).encode() + b"\n"
        plain = b"".join((line, *files.values()))
        stream = zlib.compress(plain)
        is_too_long = len(line) > _MAX_JSON_BYTES or len(plain) > MAX_UNPACKED_BYTES
        if is_too_long or HEADER_BYTES + len(stream) > MAX_BYTES:
            raise ArchiveError(
                f"the state of {self.name} is too large: the limit is {MAX_UNPACKED_BYTES >> 20}"
                f" MiB, and {MAX_BYTES >> 20} MiB after compression"
            )
        return _HEADER.pack(_MAGIC, FORMAT, len(stream), hashlib.sha256(stream).digest()) + stream

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Unpack the archive with which `data` begins. Raises ArchiveError."""
        stream = data[HEADER_BYTES : packed_bytes(data)]
        if hashlib.sha256(stream).digest() != _HEADER.unpack_from(data)[3]:
            raise ArchiveError("the saved definition is damaged: its checksum is wrong")
        try:
            inflater = zlib.decompressobj()
            plain = inflater.decompress(stream, MAX_UNPACKED_BYTES)
            if not inflater.eof:
                raise ValueError("it is too large, or cut off")
            return cls._parse(io.BytesIO(plain))
        except (zlib.error, UsageError, *MALFORMED) as error:
            raise ArchiveError(f"the saved definition is not valid: {error}") from error

    @classmethod
    def _parse(cls, plain: io.BytesIO) -> Self:
        raw = json.loads(plain.readline(_MAX_JSON_BYTES))
        files = {role: plain.read(length) for role, length in raw["files"].items()}
        if {role: len(data) for role, data in files.items()} != raw["files"]:
            raise ValueError("a file is cut off")
        disks = {source: SavedDisk(*disk) for source, disk in raw["disks"].items()}
        media = {source: SavedDisk(*disk) for source, disk in raw.get("media", {}).items()}
        saved = *disks.values(), *media.values()
        if any((type(disk.id), type(disk.name)) != (int, str) for disk in saved):
            raise ValueError("a disk needs an id and a name")
        found = cls(
            raw["kind"], raw["name"], raw["definition"], files, disks, raw["cluster"], media
        )
        if any(type(text) is not str for text in (found.name, found.definition, found.cluster)):
            raise ValueError("a text is expected")
        if found.kind in PROXMOX_KINDS:
            check_vmid(found.name)
        elif found.kind != LIBVIRT:
            raise ValueError("its platform is unknown")
        elif parse_domain(found.definition).findtext("name") != found.name:
            raise ValueError("its XML is that of another domain")
        return found


def packed_bytes(header: bytes) -> int:
    """Return an archive's length, given at least its first `HEADER_BYTES`. Raises ArchiveError."""
    if len(header) < HEADER_BYTES or not header.startswith(_MAGIC):
        raise ArchiveError("the state disk holds no saved definition")
    _, number, length, _ = _HEADER.unpack_from(header)
    if number != FORMAT:
        raise ArchiveError(f"the saved definition has format {number}: upgrade sheepfs")
    if HEADER_BYTES + length > MAX_BYTES:
        raise ArchiveError("the saved definition is damaged: its length is over the limit")
    return HEADER_BYTES + int(length)


def pack_libvirt(
    xml: str,
    disks: Mapping[str, int],
    *,
    cluster: str = "",
    names: Mapping[int, str] | None = None,
    media: Collection[str] = (),
) -> bytes:
    """Pack a domain of this host. One that never ran has no UEFI variables or TPM state. Blocks.

    Args:
        xml: what `virsh dumpxml --inactive --security-info` prints.
        disks: the id of each disk in the cluster, by its path or by `pool/volume`.
        cluster: the id of that cluster.
        names: the names of those disks, by id. With `cluster`, they identify the disks after a
            restore, which changes the ids.
        media: those keys of `disks` that belong into `Archive.media`.

    Raises:
        SheepError: state exists, but cannot be read whole.
    """
    domain = parse_domain(xml)
    saved = {source: SavedDisk(vdi, (names or {}).get(vdi, "")) for source, vdi in disks.items()}
    optional = {source: saved.pop(source) for source in media}
    name, files = domain.findtext("name", ""), _read_existing(state_paths(domain))
    return Archive(LIBVIRT, name, xml, files, saved, cluster, optional).encode()


def pack_proxmox(vmid: str) -> bytes | None:
    """Pack a VM or a container; None if it is not on this host. Blocks, and raises SheepError.

    Proxmox VE keeps UEFI variables and TPM state in disks, so the archive needs neither.
    """
    check_vmid(vmid)
    for kind in PROXMOX_KINDS:
        if (config := read_state(PROXMOX_CONFIG / kind / f"{vmid}.conf")) is not None:
            files = _read_existing({FIREWALL: firewall_path(vmid)})
            return Archive(kind, vmid, config.decode(errors="surrogateescape"), files).encode()
    return None


def check_vmid(vmid: str) -> None:
    """Refuse what is not the id of a Proxmox guest (UsageError)."""
    if not re.fullmatch(r"[1-9][0-9]{0,8}", vmid):
        raise UsageError(f"{vmid!r} is not a VMID: use a number, like 101")


def check_domain_name(name: str) -> None:
    """Refuse a domain's name that cannot be part of a file's name (UsageError)."""
    if name in ("", ".", "..") or "/" in name or "\n" in name:
        raise UsageError(f"{name!r} cannot be the name of a VM")


def parse_domain(xml: str) -> Element:
    """Parse a domain, whose name and UUID are then safe to use in paths. Raises SheepError."""
    if "<!DOCTYPE" in xml:  # Its entities could expand without limit.
        raise ArchiveError("the domain's XML has a DOCTYPE, which libvirt never writes")
    try:
        domain = ElementTree.fromstring(xml)
    except (ElementTree.ParseError, ValueError) as error:
        raise ArchiveError(f"the domain's XML is not valid: {error}") from error
    # Otherwise libvirt might use another value than the one that was checked here.
    single = "name", "uuid", "os/nvram", VARSTORE, TPM_BACKEND
    is_repeated = any(domain.findall(tag)[1:] for tag in single)
    if domain.tag != "domain" or is_repeated or domain.findall("name/*") + domain.findall("uuid/*"):
        raise ArchiveError("the XML does not describe exactly one domain")
    check_domain_name(domain.findtext("name", ""))
    if not re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", domain.findtext("uuid", "")):
        raise ArchiveError("the domain's XML has no valid UUID")
    for prefix, uri in re.findall(r"""xmlns:(\w+)=["']([^"']+)""", xml):
        with suppress(ValueError):  # So that `qemu:arg` is not written back as `ns0:arg`.
            ElementTree.register_namespace(prefix, uri)
    return domain


def state_paths(domain: Element) -> dict[str, Path]:
    """Return the files in which a domain keeps its UEFI variables and TPM state."""
    paths = {}
    if nvram := nvram_path(domain):
        paths[NVRAM] = nvram
    if (backend := domain.find(TPM_BACKEND)) is not None:
        # Only the permanent state: the rest belongs to the guest's memory, which is not saved.
        name = "tpm-00.permall" if backend.get("version") == "1.2" else "tpm2-00.permall"
        if (source := backend.find("source")) is None:
            paths[TPM] = default_tpm_directory(domain) / name
        else:
            path = Path(source.get("path", ""))
            paths[TPM] = path if source.get("type") == "file" else path / name
    return paths


def nvram_path(domain: Element) -> Path | None:
    """Return the file with a domain's UEFI variables, if it uses one."""
    if (varstore := domain.find(VARSTORE)) is not None:
        return Path(varstore.get("path") or default_nvram_path(domain))
    if (source := domain.find("os/nvram/source")) is not None:
        return Path(source.attrib["file"]) if source.get("file") else None
    if path := domain.findtext("os/nvram", "").strip():
        return Path(path)
    # libvirt may fill in the path only when the domain starts.
    signs = "os[@firmware='efi']", "os/nvram", "os/loader[@type='pflash'][@readonly='yes']"
    has_uefi = any(domain.findall(sign) for sign in signs)
    is_stateless = bool(domain.findall("os/loader[@stateless='yes']"))
    return default_nvram_path(domain) if has_uefi and not is_stateless else None


def default_nvram_path(domain: Element) -> Path:
    """Return where libvirt puts UEFI variables unless the domain names a file."""
    if domain.findall(VARSTORE):
        return LIBVIRT_STATE / "qemu/varstore" / f"{domain.findtext('name')}.json"
    suffix = "qcow2" if domain.findall("os/nvram[@format='qcow2']") else "fd"
    return LIBVIRT_STATE / "qemu/nvram" / f"{domain.findtext('name')}_VARS.{suffix}"


def default_tpm_directory(domain: Element) -> Path:
    """Return where libvirt puts TPM state unless the domain names a place."""
    version = "tpm1.2" if domain.findall(f"{TPM_BACKEND}[@version='1.2']") else "tpm2"
    return LIBVIRT_STATE / "swtpm" / domain.findtext("uuid", "") / version


def firewall_path(vmid: str) -> Path:
    """Return the file with a Proxmox guest's firewall rules."""
    return PROXMOX_CONFIG / "firewall" / f"{vmid}.fw"


def _read_existing(paths: Mapping[str, Path]) -> dict[str, bytes]:
    return {role: data for role, path in paths.items() if (data := read_state(path)) is not None}


def read_state(path: Path) -> bytes | None:
    """Return one of a VM's files, or None if it does not exist. Blocks, and raises ArchiveError.

    The users of QEMU and swtpm own these files, and must not make root read others through links.
    """
    try:
        for link in filter(Path.is_symlink, path.parents):
            if link.lstat().st_uid not in (0, os.geteuid()) or not link.exists():
                raise ArchiveError(f"{link} is a broken link, or one that root did not make")
        if not stat.S_ISREG(path.lstat().st_mode):
            raise ArchiveError(f"{path} is not a regular file")
        # A running guest changes its UEFI variables in place, so one read could be torn.
        data = _read_once(path)
        for _ in range(5):
            before, data = data, _read_once(path)
            if data == before:
                return data
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ArchiveError(f"{path} cannot be read: {error.strerror}") from error
    raise ArchiveError(f"{path} keeps changing")


def _read_once(path: Path) -> bytes:
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size > MAX_UNPACKED_BYTES:
            raise ArchiveError(f"{path} is larger than {MAX_UNPACKED_BYTES >> 20} MiB")
        return file.read(size)
