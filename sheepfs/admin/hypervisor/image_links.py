"""The other files that the header of a disk image names. Pure.

Always holds:
- An image is read in the format that was declared for it. The first bytes of a raw disk belong to
  its guest, which can make them look like any header.
- A header that may name a file in a way that is not understood here raises `HeaderError`.

Source: QEMU's docs/interop (qcow2, qed_spec) and block drivers; VMware, Virtual Disk Format 5.0.
"""

from __future__ import annotations

import json
import posixpath
import re
import struct
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from sheepfs.core import image_header
from sheepfs.core.errors import MALFORMED, UsageError
from sheepfs.core.image_header import QCOW2_BACKING_FORMAT, QCOW2_DATA_FILE, QCOW_HEADER

HEAD_BYTES = 64 << 10
"""QEMU and VMware write all names within this many bytes from the start of an image."""
RAW, UNDECLARED = "raw", ""
BACKING, DATA = "backing file", "data file"
"""The guest only reads a backing file. It writes a data file, or a VMDK extent, with the image."""
SELF_CONTAINED = frozenset(
    (RAW, "iso", "luks", "vdi", "vhdx", "parallels", "bochs", "cloop", "dmg")
)
"""QEMU opens no other file for these formats. It refuses a VDI or VHDX that has a parent."""

_QED_HAS_BACKING_FILE, _QED_IS_BACKED_BY_RAW = 1 << 0, 1 << 2
_VHD_DIFFERENCING = 4
_SECTOR = 512
_SIGNATURES = {
    rb"QFI\xfb\0\0\0\x01": "qcow",
    rb"QFI\xfb": "qcow2",
    rb"QED\0": "qed",
    rb"KDMV|COWD|# Disk DescriptorFile|(#[^\n]*\n| *\r?\n)*version=\d\r?\n": "vmdk",
    rb"conectix": "vpc",
}
_VMDK_EXTENT = re.compile(r"^[ \t]*(?:RW|RDONLY|NOACCESS)\s+\d+\s+(\w+)(.*)", re.MULTILINE)
_JSON_KEYS = {"driver", "offset", "size", "file.driver", "file.filename"}


class HeaderError(UsageError):
    """The files of an image cannot be told. The text is meant to follow the image's name."""


@dataclass(frozen=True, slots=True)
class Link:
    """A file that an image needs."""

    role: str
    """`BACKING` or `DATA`."""
    name: str
    """As the header has it. Empty for a data file that the VM's definition has to name."""
    format: str

    def locate(self, image: str) -> tuple[str, str]:
        """Return the file's path and format, given the image's path. Raises HeaderError."""
        if not self.name:
            raise HeaderError(f"has a {self.role}, but does not name it")
        protocol = re.match(r"([^/:]*):", self.name)
        if not protocol:
            return posixpath.join(posixpath.dirname(image), self.name), self.format
        rest = self.name[protocol.end() :]
        if protocol[1] == "file" and rest.startswith("/"):
            return rest, self.format
        if protocol[1] == "json" and (found := _plain_file_in(rest)):
            return found[0], found[1] or self.format
        # Only the protocol is shown, because the rest of the name may hold a password.
        raise HeaderError(f"has a {self.role} that is not a plain file ({protocol[1]}:...)")


def links(head: bytes, image_format: str) -> list[Link]:
    """Return the files that an image names.

    Args:
        head: the first `HEAD_BYTES` of the image, or all of a shorter one.
        image_format: as QEMU calls it. If it is `UNDECLARED`, it is guessed, as QEMU would do.

    Raises:
        HeaderError: the format is unknown, or the header cannot be understood.
    """
    image_format = image_format or guess_format(head)
    if image_format in SELF_CONTAINED:
        return []
    if image_format not in _READERS:
        raise HeaderError(f"has the format {image_format}, which sheepfs does not know")
    try:
        return _READERS[image_format](head)
    except (struct.error, ValueError) as error:
        raise HeaderError(f"has no valid {image_format} header") from error


def guess_format(head: bytes) -> str:
    """Return the format that these first bytes suggest, or `RAW` for one without other files."""
    return next((name for magic, name in _SIGNATURES.items() if re.match(magic, head)), RAW)


def _expect(condition: object) -> None:
    if not condition:
        raise ValueError


def _part(head: bytes, offset: int, length: int) -> bytes:
    _expect(offset + length <= len(head))
    return head[offset : offset + length]


def _text(data: bytes) -> str:
    return data.partition(b"\0")[0].decode(errors="surrogateescape")


def _qcow_backing(head: bytes, versions: tuple[int, ...]) -> str:
    magic, version, offset, length, _ = QCOW_HEADER.unpack_from(head)
    _expect(magic == b"QFI\xfb" and version in versions)
    return _text(_part(head, offset, length)) if offset else ""


def _qcow(head: bytes) -> list[Link]:
    name = _qcow_backing(head, (1,))
    return [Link(BACKING, name, UNDECLARED)] if name else []


def _qcow2(head: bytes) -> list[Link]:
    name, found = _qcow_backing(head, (2, 3)), []
    _, _, name_offset, _, cluster_bits = QCOW_HEADER.unpack_from(head)
    places = image_header.qcow2_extensions(head, name_offset or 1 << min(cluster_bits, 21))
    extensions = {kind: _part(head, offset, length) for kind, offset, length in places}
    if image_header.qcow2_has_data_file(head):
        found.append(Link(DATA, _text(extensions.get(QCOW2_DATA_FILE, b"")), RAW))
    if name:
        found.append(Link(BACKING, name, _text(extensions.get(QCOW2_BACKING_FORMAT, b""))))
    return found


def _qed(head: bytes) -> list[Link]:
    magic, features, offset, length = struct.unpack_from("<4s12xQ32xII", head)
    _expect(magic == b"QED\0")
    if not features & _QED_HAS_BACKING_FILE:
        return []
    backing_format = RAW if features & _QED_IS_BACKED_BY_RAW else UNDECLARED
    return [Link(BACKING, _text(_part(head, offset, length)), backing_format)]


def _vhd(head: bytes) -> list[Link]:
    # A VHD of fixed size has only a footer, and never a parent.
    if head.startswith(b"conectix") and struct.unpack_from(">I", head, 60)[0] == _VHD_DIFFERENCING:
        raise HeaderError("is a differencing VHD, whose parent sheepfs cannot find")
    return []


def _vmdk(head: bytes) -> list[Link]:
    if not head.startswith(b"KDMV"):
        if len(head) >= HEAD_BYTES and b"\0" not in head:
            raise HeaderError("has a VMDK descriptor that is too long to read")
        return [*_vmdk_extents(_text(head)), *_vmdk_parent(_text(head))]
    capacity, offset, sectors = struct.unpack_from("<Q8xQQ", head, 12)
    embedded = head[offset * _SECTOR :][: sectors * _SECTOR] if offset else b""
    _expect(len(embedded) == sectors * _SECTOR or b"\0" in embedded or not offset)
    # An image with a capacity is its own extent, whatever name its descriptor remembers.
    extents = [] if capacity else _vmdk_extents(_text(embedded))
    return [*extents, *_vmdk_parent(_text(embedded))]


def _vmdk_extents(descriptor: str) -> list[Link]:
    extents = _VMDK_EXTENT.findall(descriptor)
    _expect(extents and "createType" in descriptor)
    names = [rest.split('"')[1:2] for kind, rest in extents if kind != "ZERO"]
    _expect(all(names))
    # QEMU follows no name in an extent, so an extent counts as raw.
    return [Link(DATA, name, RAW) for (name,) in names]


def _vmdk_parent(descriptor: str) -> list[Link]:
    if parent := re.search(r'parentFileNameHint\s*=\s*"([^"]+)', descriptor):
        return [Link(BACKING, parent[1], "vmdk")]
    if re.search(r"parentCID\s*=\s*(?!f{8})\w", descriptor, re.IGNORECASE):
        raise HeaderError("has a parent, but does not name it")
    return []


def _plain_file_in(text: str) -> tuple[str, str] | None:
    """Return the path and format in a `json:` name, if it describes one local file and no more."""
    with suppress(*MALFORMED):
        options: dict[str, Any] = json.loads(text)
        options |= {f"file.{key}": value for key, value in options.pop("file", {}).items()}
        path, image_format = options["file.filename"], options.get("driver", UNDECLARED)
        is_plain = options.keys() <= _JSON_KEYS and options.get("file.driver", "file") == "file"
        if is_plain and path.startswith("/") and "\0" not in path:
            return path, str(image_format)
    return None


_READERS: dict[str, Callable[[bytes], list[Link]]] = {
    "qcow": _qcow,
    "qcow2": _qcow2,
    "qed": _qed,
    "vmdk": _vmdk,
    "vpc": _vhd,
}
