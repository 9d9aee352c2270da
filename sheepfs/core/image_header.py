"""What the first bytes of a disk image say about it. Pure; no bytes make `read_header` fail.

Source: QEMU's docs/interop (qcow2, qed_spec), and VMware's Virtual Disk Format 5.0.
"""

from __future__ import annotations

import posixpath
import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass

HEAD = 64 << 10
"""Bytes at the start of a file that decide what it is."""
FORMATS = ("raw", "qcow2", "vmdk", "vdi", "vhdx", "vhd", "qcow", "qed", "parallels")
DESCRIPTOR = "vmdk descriptor"
FORMAT_SUFFIXES = {
    **{name: name for name in FORMATS},
    **{"vpc": "vhd", "hds": "parallels", "qcow2c": "qcow2"},
}
FORMAT_SIGNATURES = {
    rb"QFI\xfb\0\0\0\x01": "qcow",
    rb"QFI\xfb": "qcow2",
    rb"QED\0": "qed",
    rb"KDMV": "vmdk",
    rb"(\xef\xbb\xbf)?\s*# ?Disk Descriptor ?File": DESCRIPTOR,
    rb"(#[^\n\0]*\n|\s)*version=\d\r?\n[^\0]*createType": DESCRIPTOR,
    rb".{64}\x7f\x10\xda\xbe": "vdi",
    rb"conectix": "vhd",
    rb"vhdxfile": "vhdx",
    rb"WithoutFreeSpace|WithouFreSpacExt": "parallels",
}
QCOW_HEADER = struct.Struct(">4sIQII")
"""The magic, the version, the offset and length of the backing file's name, the cluster bits."""
QCOW2_DATA_FILE, QCOW2_BACKING_FORMAT = 0x44415441, 0xE2792ACA
"""Types of header extensions."""
_UNNAMED = "an unnamed file"
_MAX_NAME_BYTES = 1023
_QCOW2_HAS_DATA_FILE = 1 << 2


@dataclass(frozen=True, slots=True)
class ImageHeader:
    """The header of an image that is not raw. Its names are untrusted: never open them."""

    format: str
    guest_size: int | None = None
    """The bytes that a guest sees; None if the header does not tell."""
    backing_file: str = ""
    """The image reads from it what it lacks itself."""
    backing_format: str = ""
    data_file: str = ""
    """The image writes its guest's data there. Of several extents of a VMDK, the first."""

    @property
    def other_file(self) -> str:
        """A file without which the image is incomplete; empty if there is none."""
        return self.data_file or self.backing_file


def suffix_of(name: str) -> str:
    """Return what follows the last dot of a file name, in lower case."""
    return posixpath.splitext(name)[1][1:].lower()


def format_by_name(name: str) -> str:
    """Return the format that a name's suffix promises; empty for none."""
    return FORMAT_SUFFIXES.get(suffix_of(name), "")


def read_header(head: bytes) -> ImageHeader | None:
    """Return the header in a file's first `HEAD` bytes; None if they look like raw data."""
    kinds = (kind for magic, kind in FORMAT_SIGNATURES.items() if re.match(magic, head, re.DOTALL))
    kind, head = next(kinds, ""), head.ljust(HEAD, b"\0")
    if kind in ("qcow", "qcow2"):
        return _qcow(kind, head)
    if kind == "qed":
        has_backing_file, size, *name = struct.unpack_from("<Q24xQII", head, 16)
        return ImageHeader(kind, size, _name(head, *name) if has_backing_file & 1 else "")
    if kind == "vmdk":
        return ImageHeader(kind, struct.unpack_from("<Q", head, 12)[0] * 512, _vmdk_parent(head))
    if kind == DESCRIPTOR:
        extent = re.search(rb'^RW +\d+ +\w+ +"([^"\n]+)"', head, re.MULTILINE)
        data_file = _text(extent[1]) if extent else _UNNAMED
        return ImageHeader("vmdk", None, _vmdk_parent(head), data_file=data_file)
    return ImageHeader(kind) if kind else None


def _qcow(kind: str, head: bytes) -> ImageHeader:
    name_offset, name_length, size = struct.unpack_from(">QI4xQ", head, 8)
    backing_file = _name(head, name_offset, name_length) if name_offset else ""
    if kind == "qcow":
        return ImageHeader(kind, size, backing_file)
    names = {each: _name(head, *place) for each, *place in qcow2_extensions(head, len(head) - 7)}
    data_file = (names.get(QCOW2_DATA_FILE) or _UNNAMED) if qcow2_has_data_file(head) else ""
    return ImageHeader(kind, size, backing_file, names.get(QCOW2_BACKING_FORMAT, ""), data_file)


def qcow2_has_data_file(head: bytes) -> bool:
    """Return whether a qcow2 keeps its data in another file. Raises struct.error if cut off."""
    has_features = QCOW_HEADER.unpack_from(head)[1] > 2
    return has_features and bool(struct.unpack_from(">Q", head, 72)[0] & _QCOW2_HAS_DATA_FILE)


def qcow2_extensions(head: bytes, end: int) -> Iterator[tuple[int, int, int]]:
    """Yield the type, offset and length of each header extension that begins before `end`.

    Raises struct.error if `head` is cut off. An extension's contents may reach beyond `head`.
    """
    offset = struct.unpack_from(">I", head, 100)[0] if QCOW_HEADER.unpack_from(head)[1] > 2 else 72
    while offset < end:
        kind, length = struct.unpack_from(">II", head, offset)
        if not kind:
            break
        yield kind, offset + 8, length
        offset += 8 + length + -length % 8


def _vmdk_parent(head: bytes) -> str:
    parent = re.search(rb'parentFileNameHint="([^"\n]+)"', head)
    return _text(parent[1]) if parent else ""


def _name(head: bytes, offset: int, length: int) -> str:
    return _text(head[offset : offset + length]) or _UNNAMED


def _text(name: bytes) -> str:
    return name[:_MAX_NAME_BYTES].partition(b"\0")[0].decode(errors="surrogateescape")
