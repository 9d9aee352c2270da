"""The pages of a VDI's map, as map objects store them.

A page is a 4 KiB block: for each of 512 neighbouring objects the layer that owns its data, as a
little-endian 64-bit number; 0 is a hole.
Source: docs/internals/on-disk.md.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterator

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, MAX_WIDE_LAYER
from sheepfs.core.wire import Buffer

PAGES_PER_OBJECT = BLOCKS_PER_OBJECT
"""Pages of one map object."""
EMPTY_PAGE = bytes(BLOCK_SIZE)


def parse_pages(data: Buffer) -> array[int]:
    """Return the owner of each object that one or more pages cover.

    Raises:
        ProtocolError: these are not whole pages, or they name a layer that cannot exist.
    """
    if not data or len(data) % BLOCK_SIZE:
        raise ProtocolError(f"{len(data)} bytes are not whole map pages")
    owners = array("Q")
    owners.frombytes(data)
    if sys.byteorder == "big":
        owners.byteswap()
    if owners.tobytes() != EMPTY_PAGE and max(owners) > MAX_WIDE_LAYER:
        raise ProtocolError("a map page holds an invalid layer")
    return owners


def format_pages(owners: array[int]) -> bytes:
    """Return the bytes that `parse_pages` takes."""
    if sys.byteorder == "big":
        owners = owners[:]
        owners.byteswap()
    return owners.tobytes()


def owned(owners: array[int], first: int) -> Iterator[tuple[int, int]]:
    """Yield (object index, owner), skipping holes; indexes start at `first`."""
    for index, owner in enumerate(owners, first):
        if owner:
            yield index, owner
