"""Finding the blocks of a READS request in a node's files. The twin of block_places.c.

Always holds:
- Nothing is kept between calls, so a place is as current as the store's own tables.
- A row gets a place only if its block is plainly in a file. Holes, blocks that are packed or only
  logged, and everything malformed are left to storaged.store.segments.lookup.
Source: docs/internals/segments.md.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Callable, Container
from contextlib import suppress
from typing import Any, NamedTuple

from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE
from sheepfs.core.segment_view import PAGE_SLOTS, PLACED_SIZE, SLOT, positions_in
from sheepfs.core.wire import MAX_READS, READS_ROW
from sheepfs.kernels.block_reads import ROW
from sheepfs.kernels.block_writes import HEAD

SKIPPED = ROW.pack(-1, 0, 0)
_KEY_SIZE = 25
_INNER, _LEAF, _SLOTS = range(3)
_CHILD = struct.Struct("<QQ")


class Tables(NamedTuple):
    """The parts of a store that last as long as it is open."""

    pages: dict[tuple[int, int], Any]
    """The cached pages, by address and checksum. Inner nodes of the index are decoded."""
    load: Callable[[Any, tuple[int, int]], object]
    """Returns another page, given its decoder; None if that needs the drive."""
    decoders: tuple[object, object, object]
    """Those of inner nodes, of leaves, and of pages of slots. They are only passed to `load`."""
    unwritten: dict[int, bytes]
    """Has the addresses whose content is not in its file yet."""
    segments: dict[int, list[int]]
    """The descriptors of each segment."""
    span: int
    """The number of blocks in a segment."""


def find_places(
    serving: Container[tuple[int, int]], tables: Tables,
    changes: dict[bytes, bytes], frozen: dict[bytes, bytes], root: tuple[int, ...],
    rows: bytes, /,
) -> tuple[bytes, int]:  # fmt: skip
    """Return a row of `block_reads` for each row of READS, and the mask of the skipped ones.

    Args:
        serving: the (pool, group) that the request may read.
        changes, frozen, root: the index, from its newest part to its tree.
    """
    if len(rows) % READS_ROW.size or len(rows) > MAX_READS * READS_ROW.size:
        raise ValueError("not the rows of a request")
    places, skipped = [], 0
    for i, (oid, pool, pg, offset) in enumerate(READS_ROW.iter_unpack(rows)):
        address = checksum = 0
        if (pool, pg) in serving and not offset % BLOCK_SIZE and offset < OBJECT_SIZE:
            key = oid.to_bytes(_KEY_SIZE)
            with suppress(struct.error):
                if (record := changes.get(key, frozen.get(key))) is None:
                    record = _from_tree(tables, root, key)
                address, checksum = _slot(tables, record, offset // BLOCK_SIZE)
        segment, block = divmod(address, tables.span)
        if address and checksum and address not in tables.unwritten and segment in tables.segments:
            places.append(ROW.pack(tables.segments[segment][0], block * BLOCK_SIZE, checksum))
        else:
            places.append(SKIPPED)
            skipped |= 1 << i
    return b"".join(places), skipped


def _get(tables: Tables, kind: int, reference: tuple[int, int]) -> object:
    if not reference[0]:
        return None
    return tables.pages.get(reference) or tables.load(tables.decoders[kind], reference)


def _page(tables: Tables, kind: int, reference: tuple[int, int]) -> bytes:
    page = _get(tables, kind, reference)
    return page if isinstance(page, bytes) else b""


def _from_tree(tables: Tables, root: tuple[int, ...], key: bytes) -> bytes:
    reference = root[0], root[1]
    for _ in range(root[2]):
        if not isinstance(node := _get(tables, _INNER, reference), tuple):
            return b""
        reference = _CHILD.unpack(node[1][bisect_right(node[0], key, 1) - 1])
    # A leaf is a count of strings, their lengths, the keys, and then the values.
    leaf = _page(tables, _LEAF, reference)
    count = struct.unpack_from("<I", leaf)[0] // 2
    keys = 4 + 8 * count
    values = keys + _KEY_SIZE * count
    at = leaf.find(key, keys, values)
    while at >= 0 and (at - keys) % _KEY_SIZE:
        at = leaf.find(key, at + 1, values)
    if at < 0:
        return b""
    sizes = struct.unpack_from(f"<{(at - keys) // _KEY_SIZE + 1}I", leaf, 4 + 4 * count)
    end = values + sum(sizes)
    return leaf[end - sizes[-1] : end] if end <= len(leaf) else b""


def _slot(tables: Tables, record: bytes, block: int) -> tuple[int, int]:
    slots = record[HEAD.size + sum(HEAD.unpack_from(record)[-4:]) :]
    has = positions_in(len(slots)).unpack(slots)
    if block in has:
        return SLOT.unpack_from(slots, has.index(block) * PLACED_SIZE + 2)
    if (position := BLOCKS_PER_OBJECT + block // PAGE_SLOTS) not in has:
        return 0, 0
    page = _page(tables, _SLOTS, SLOT.unpack_from(slots, has.index(position) * PLACED_SIZE + 2))
    return SLOT.unpack_from(page, block % PAGE_SLOTS * SLOT.size)
