"""Recognises disk images, compressors and archives by name and by content. Pure.

Errors here and in the modules that unpack say the cause only; the caller adds the file's name.
"""

from __future__ import annotations

import html
import posixpath
import re
import struct
from dataclasses import dataclass

from sheepfs.admin.base.text import printable, some_of
from sheepfs.admin.transfer.backup_stream import MAGIC as BACKUP_MAGIC
from sheepfs.core.errors import ErrorCode, SheepError, UsageError
from sheepfs.core.image_header import DESCRIPTOR as DESCRIPTOR
from sheepfs.core.image_header import FORMAT_SIGNATURES, FORMAT_SUFFIXES
from sheepfs.core.image_header import FORMATS as FORMATS
from sheepfs.core.image_header import HEAD as HEAD
from sheepfs.core.image_header import suffix_of as suffix_of

SECTOR = 512
COMPRESSORS = ("gzip", "xz", "bzip2", "zstd", "lz4")
ARCHIVES = ("tar", "zip")
AS_RAW = "--format raw takes its bytes as they are"

_SUFFIXES = {
    **FORMAT_SUFFIXES,
    **{name: name for name in (*COMPRESSORS, *ARCHIVES)},
    **{"ova": "tar", "gz": "gzip", "bz2": "bzip2", "zst": "zstd"},
}
_TAR_SUFFIXES = {"tgz": "gzip", "txz": "xz", "tbz": "bzip2", "tbz2": "bzip2", "tzst": "zstd"}
_UNSUPPORTED_SUFFIXES = (
    *("7z", "rar", "cab", "cpio", "lz", "lzma", "lzo", "z", "zz", "br", "gpg", "pgp"),
    *("dmg", "ovf", "xva", "vma", "wim"),
)
_SIGNATURES = {
    **FORMAT_SIGNATURES,
    rb"\x1f\x8b\x08": "gzip",
    rb"\xfd7zXZ\0": "xz",
    rb"BZh[1-9](1AY&SY|\x17rE8P\x90)": "bzip2",
    rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18": "zstd",  # pzstd begins with a skippable frame
    rb"\x04\x22\x4d\x18": "lz4",
    rb"PK(\x03\x04|\x05\x06)": "zip",
    rb".{257}ustar(\x0000|  \0)": "tar",
}
_NOT_DISKS = {
    re.escape(BACKUP_MAGIC): "a sheepfs backup: use `sheepctl vdi restore`",
    rb"7z\xbc\xaf\x27\x1c": "a 7z archive: unpack it first",
    rb"Rar!\x1a\x07": "a RAR archive: unpack it first",
    rb"MSCF\0\0\0\0": "a cabinet archive: unpack it first",
    rb"PK\x07\x08": "part of a split zip archive: unpack it first",
    rb"07070[127][0-9A-Fa-f]{70}": "a cpio archive: unpack it first",
    rb"LZIP\x01": "compressed with lzip: unpack it first",
    rb"\x89LZO\0": "compressed with lzop: unpack it first",
    rb"\x1f\x9d\x90": "compressed with compress (.Z): unpack it first",
    rb"\x5d\0\0..\xff{8}": "compressed with lzma: unpack it first",
    rb"\x02\x21\x4c\x18": "compressed with legacy lz4: unpack it first",
    rb"VMA\0\0\0\0\x01": "a Proxmox backup: unpack it with `vma extract`",
    rb"\x3a\xff\x26\xed": "an Android sparse image: convert it with simg2img",
    rb"Bochs Virtual HD|#!/bin/sh\n#V2.0 Format": "a Bochs or cloop image: convert it first",
    rb"COWD|\xbe\xba\xfe\xca\0{4}": "the delta of a VMware snapshot: consolidate the disk first",
    rb"Salted__|age-encryption\.org/|-----BEGIN PGP MESSAGE": "encrypted: decrypt it first",
    rb"MSWIM\0\0\0|EVF\x09\r\n\xff\0": "a WIM or EWF file, not a disk image",
    rb"!<arch>\n|\xed\xab\xee\xdb": "a software package, not a disk image",
    rb"\x7fELF": "a program, not a disk image",
    rb"%PDF-|\x89PNG\r\n|\xff\xd8\xff[\xe0\xe1]": "a document or picture, not a disk image",
    rb"\xff\xfe([\t-~]\0){8}": "UTF-16 text, not a disk image",
    rb"(?i)(\xef\xbb\xbf)?\s*<(!doctype html|html|head|body)": "an HTML page, not a disk image",
    rb"(\xef\xbb\xbf)?\s*<(\?xml|Envelope|Error>)": "an XML document, not a disk image",
}
_OVF = re.compile(
    r"""\ufeff? \s* (?: <[?!][^<>]*> \s* )*  # The XML declaration, and comments.
    <(?:\w+:)?Envelope \s [^<>]* /ovf/""",
    re.VERBOSE,
)
_EXTENT_NAME = re.compile(r"(.*)-(flat|[sf]\d{3,})\.vmdk", re.DOTALL | re.IGNORECASE)
_EXTENT = re.compile(r'\w+\s+(\d{1,18})\s+(\w+)(?:\s+"([^"]+)"(?:\s+(\d{1,18}))?)?', re.ASCII)
_OTHER_PARENT = re.compile(
    r"""parentFileNameHint \s*=\s* "[^"]
    | parentCID \s*=\s* (?!f{8})\w
    | ddb\.uuid\.parent \s*=\s* "[0-]*[1-9a-f]  # VirtualBox's; all zeros without a parent
    """,
    re.VERBOSE | re.IGNORECASE,
)


class ImageError(SheepError):
    """An image is truncated, damaged or no disk at all."""

    code = ErrorCode.CORRUPT


def shown(text: str, most: int = 80) -> str:
    """Return text from a file as it may stand in a message: short, no control characters."""
    safe = printable(text[: most + 1])
    return safe if len(safe) <= most else safe[: most - 3] + "..."


def needs_parent(name: str = "") -> UsageError:
    """Return the error for an image that is incomplete without another file, which QEMU finds."""
    named = f", {shown(name)}" if name else ""
    return UsageError(
        f"takes data from another file{named}: merge them with"
        " `qemu-img convert -O raw IMAGE new.raw`, and import new.raw"
    )


def needs_hypervisor() -> UsageError:
    """Return the error for a differencing disk whose parent QEMU does not read.

    QEMU refuses such a VHDX or VDI. For a VHD or VMDK it reads zeros in place of the parent's data.
    """
    return UsageError(
        "a differencing disk, which takes data from another file: merge or export it in the"
        " hypervisor that made it, not with qemu-img, which cannot read its parent"
    )


def kind_by_name(name: str) -> str:
    """Return the format, compressor or archive that a name promises; empty for none."""
    suffix = suffix_of(name)
    if suffix in _UNSUPPORTED_SUFFIXES:
        return suffix
    return _SUFFIXES.get(suffix) or _TAR_SUFFIXES.get(suffix, "")


def decompressed_name(name: str) -> str:
    """Return a name without the suffix of a compressor, if it has one."""
    if kind_by_name(name) not in COMPRESSORS:
        return name
    return posixpath.splitext(name)[0] + (".tar" if suffix_of(name) in _TAR_SUFFIXES else "")


def identify(head: bytes) -> str:
    """Return a format, compressor, archive or `DESCRIPTOR` by the first `HEAD` bytes; else raw."""
    return "tar" if _is_tar_header(head[:SECTOR]) else _match(_SIGNATURES, head) or "raw"


def _is_tar_header(block: bytes) -> bool:
    """Go by the checksum: a v7 tar has no signature, and a member's name may look like one."""
    stored = re.fullmatch(rb" *([0-7]+)[\0 ]+", block[148:156])
    return bool(stored and int(stored[1], 8) == sum(block[:148] + b" " * 8 + block[156:]))


def why_no_disk(head: bytes) -> str:
    """Return what a file is, if its first bytes show that it cannot be imported; else empty."""
    return _describe_ovf(head) or _match(_NOT_DISKS, head)


def _describe_ovf(head: bytes) -> str:
    """Name the disks of an OVF descriptor; empty if it is none.

    Source: DMTF DSP0243, Open Virtualization Format, "File references" and "DiskSection".
    """
    text = head.decode(errors="replace")
    if not (is_text(head) and _OVF.match(text)):
        return ""
    used = {_attributes(tag).get("fileRef") for tag in _tags("Disk", text)}
    files = (_attributes(tag) for tag in _tags("File", text))
    disks = [shown(html.unescape(f["href"])) for f in files if "href" in f and f.get("id") in used]
    which = f": {some_of(disks)}" if disks else ""
    return f"an OVF file, which only describes a VM. Import each of its disks instead{which}"


def _tags(name: str, xml: str) -> list[str]:
    return re.findall(rf"<(?:\w+:)?{name}\s[^<>]*>", xml)


def _attributes(tag: str) -> dict[str, str]:
    """Return them by their names without a namespace."""
    return {name: value for name, _, value in re.findall(r"""\b(\w+)=(["'])(.*?)\2""", tag)}


def _match(table: dict[bytes, str], head: bytes) -> str:
    return next((what for magic, what in table.items() if re.match(magic, head, re.DOTALL)), "")


def is_text(head: bytes) -> bool:
    """Return whether the start of a file has no control characters but those of text."""
    return not re.search(rb"[\0-\x06\x0e-\x1a]", head)


def fixed_vhd_size(footer: bytes) -> int | None:
    """Return the disk's size if a file's last sector is the footer of a fixed VHD.

    Source: Microsoft, Virtual Hard Disk Image Format Specification, "Hard Disk Footer Format".
    """
    if len(footer) != SECTOR or not footer.startswith(b"conectix"):
        return None
    size, disk_type, checksum = struct.unpack_from(">Q4xII", footer, 48)
    is_whole = checksum == ~(sum(footer) - sum(footer[64:68])) & 0xFFFFFFFF
    return int(size) if is_whole and disk_type == 2 else None


def partitioned_size(head: bytes) -> int:
    """Return where the last partition (GPT, MBR) or an ISO 9660 volume ends; 0 if none is seen."""
    head = head.ljust(HEAD, b"\0")
    if head[0x8000:0x8006] == b"\x01CD001":
        blocks, block_bytes = struct.unpack_from("<I44xH", head, 0x8050)
        return int(blocks * block_bytes)
    for sector in (SECTOR, 4096):
        if head[sector : sector + 8] == b"EFI PART":
            first, count, step = struct.unpack_from("<QII", head, sector + 72)
            starts = range(first * sector, HEAD - 128, max(step, 128))[:count]
            used = (at for at in starts if any(head[at : at + 16]))
            ends = (int.from_bytes(head[at + 40 : at + 48], "little") + 1 for at in used)
            return max(ends, default=0) * sector
    entries = list(struct.iter_unpack("<B3xB3xII", head[446:510]))
    # The boot sector of a file system has the same signature, and code in place of the table.
    if head[510:512] != b"\x55\xaa" or any(flag & 0x7F for flag, *_ in entries):
        return 0
    ends = (first + count for _, kind, first, count in entries if kind not in (0, 0xEE))
    return max(ends, default=0) * SECTOR


@dataclass(frozen=True, slots=True)
class Extent:
    """A part of a VMDK disk; bytes."""

    kind: str
    """`flat`, `sparse` or `zero`."""
    size: int
    file: str
    """A name without a directory."""
    file_offset: int


def extent_of(name: str) -> tuple[str, str] | None:
    """Split an extent's name: `vm-f001.vmdk` gives the descriptor `vm.vmdk` and `f001`."""
    match = _EXTENT_NAME.fullmatch(name)
    return (f"{match[1]}.vmdk", match[2].lower()) if match else None


def check_no_parent(descriptor: str) -> None:
    """Refuse the descriptor of a VMDK that is a delta, or encrypted."""
    if parent := re.search(r'parentFileNameHint="([^"]+)', descriptor):  # As QEMU finds it.
        raise needs_parent(parent[1])
    if _OTHER_PARENT.search(descriptor):
        raise needs_hypervisor()
    if "encryption.keySafe" in descriptor:
        raise ImageError("encrypted: decrypt it first")


def parse_descriptor(content: bytes) -> list[Extent]:
    """Return the extents of a VMDK descriptor, in the order of the disk.

    Raises:
        ImageError, UsageError: it is damaged, a delta, or names a file in another directory.

    Source: VMware, Virtual Disk Format 5.0, "The Descriptor File".
    """
    text = content.partition(b"\0")[0].decode(errors="surrogateescape")
    check_no_parent(text)
    kinds = {"FLAT": "flat", "VMFS": "flat", "SPARSE": "sparse", "ZERO": "zero"}
    extents = []
    for line in map(str.strip, text.split("\n")):
        # Whatever is neither a comment nor a setting must be an extent: none may be overlooked.
        if re.match(r"\ufeff?(#|$|[\w.-]+\s*=)", line):
            continue
        match = _EXTENT.fullmatch(line)
        if not match or match[2] not in kinds or (match[2] == "ZERO") != (match[3] is None):
            raise ImageError(f"its descriptor has an extent that cannot be read: {shown(line)}")
        file = (match[3] or "").removeprefix("./")
        if "/" in file or "\\" in file:
            raise UsageError(f"names a file in another directory, {shown(file)}: it is not read")
        offset = int(match[4] or 0) * SECTOR
        extents.append(Extent(kinds[match[2]], int(match[1]) * SECTOR, file, offset))
    # The disk database follows the extents: without it, some of them may be cut off.
    if not extents or not re.search(r"ddb\.|Disk Data Base|#DDB", text):
        raise ImageError("truncated: its descriptor is incomplete")
    return extents
