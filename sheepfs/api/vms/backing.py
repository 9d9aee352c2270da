"""The backing file that the header of a qcow2 image names. Pure.

Source: QEMU's docs/interop/qcow2.txt.
"""

from __future__ import annotations

import os
import struct

from sheepfs.core.errors import UsageError

HEAD_BYTES = 64 << 10
"""QEMU writes the name right after the header and its extensions, in the first cluster."""
_MAGIC = b"QFI\xfb"
_HEADER = struct.Struct(">4sIQII48xQ")
"""Magic, version, offset and length of the name, cluster bits, incompatible features."""
_NAME_LENGTH = slice(16, 20)
_MAX_NAME_BYTES = 1023
_DATA_FILE = 1 << 2
_RAW_BACKING = struct.pack(">II", 0xE2792ACA, 3) + b"raw"
"""The header extension with the backing file's format."""


def backing_file(head: bytes) -> str:
    """Return the name, given an image's first `HEAD_BYTES`; empty if there is none.

    Raises:
        UsageError: the name lies beyond those bytes.
    """
    magic, _, offset, length, _, _ = _HEADER.unpack_from(head.ljust(_HEADER.size, b"\0"))
    if magic != _MAGIC or not offset:
        return ""
    if offset + length > len(head):
        raise UsageError("a qcow2 image has the name of its backing file outside its header")
    return os.fsdecode(head[offset : offset + length])


def has_data_file(head: bytes) -> bool:
    """Return whether an image keeps its data in another file."""
    magic, version, *_, features = _HEADER.unpack_from(head.ljust(_HEADER.size, b"\0"))
    return bool(magic == _MAGIC and version >= 3 and features & _DATA_FILE)


def with_backing_file(head: bytes, name: str) -> bytes:
    """Return an overlay's first bytes with another backing file. Raises UsageError."""
    _, _, offset, length, cluster_bits, _ = _HEADER.unpack_from(head)
    new = os.fsencode(name)
    if len(new) > _MAX_NAME_BYTES or offset + len(new) > min(len(head), 1 << min(cluster_bits, 21)):
        raise UsageError(f"{name} does not fit into a qcow2 header: choose a shorter name")
    changed = bytearray(head)
    changed[offset : offset + length] = bytes(length)
    changed[offset : offset + len(new)] = new
    changed[_NAME_LENGTH] = len(new).to_bytes(4)
    return bytes(changed)


def is_backed_by_raw(head: bytes) -> bool:
    """Return whether an overlay declares its backing file raw, so that the chain ends there."""
    return _RAW_BACKING in head[: _HEADER.unpack_from(head)[2]]
