"""Changing the backing file that the header of a qcow2 image names. Pure.

Source: QEMU's docs/interop/qcow2.txt.
"""

from __future__ import annotations

import os

from sheepfs.admin.hypervisor import image_links
from sheepfs.admin.hypervisor.image_links import BACKING, DATA, RAW, Link
from sheepfs.admin.hypervisor.image_links import HEAD_BYTES as HEAD_BYTES
from sheepfs.core.errors import UsageError
from sheepfs.core.image_header import QCOW_HEADER

_NAME_LENGTH = slice(16, 20)
_MAX_NAME_BYTES = 1023


def backing_file(head: bytes) -> str:
    """Return the name, given a qcow2 image's first `HEAD_BYTES`; empty for any other format.

    Raises:
        UsageError: the header is damaged.
    """
    return next((link.name for link in _links(head) if link.role == BACKING), "")


def has_data_file(head: bytes) -> bool:
    """Return whether a qcow2 image keeps its data in another file."""
    return any(link.role == DATA for link in _links(head))


def is_backed_by_raw(head: bytes) -> bool:
    """Return whether an overlay declares its backing file raw, so that the chain ends there."""
    return any((link.role, link.format) == (BACKING, RAW) for link in _links(head))


def _links(head: bytes) -> list[Link]:
    return image_links.links(head, "qcow2") if image_links.guess_format(head) == "qcow2" else []


def with_backing_file(head: bytes, name: str) -> bytes:
    """Return an overlay's first bytes with another backing file, or none. Raises UsageError."""
    _, _, offset, length, cluster_bits = QCOW_HEADER.unpack_from(head)
    new = os.fsencode(name)
    if len(new) > _MAX_NAME_BYTES or offset + len(new) > min(len(head), 1 << min(cluster_bits, 21)):
        raise UsageError(f"{name} does not fit into a qcow2 header: choose a shorter name")
    changed = bytearray(head)
    changed[offset : offset + length] = bytes(length)
    changed[offset : offset + len(new)] = new
    changed[_NAME_LENGTH] = len(new).to_bytes(4)
    return bytes(changed)
