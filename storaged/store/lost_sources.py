"""Finding an object's blocks by their checksums, when its header no longer says where they lie.

Without its header an overlay looks like a plain object, with holes where it inherited blocks. The
table lies in other sectors and still has the checksum of each block, and a base can only be an
older object of the same kind, family and index, or a pack. Packs are not searched.

Always holds: a block that may have been inherited and is not found is damaged, never zeros (I3).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    OBJECT_SIZE,
    layer_of,
    object_path,
    tag_of,
)
from sheepfs.core.stripes import is_pack
from storaged.store.disk import Disk, read_around
from storaged.store.entry import StoredObject, sibling
from storaged.store.format import MAX_BASES, UNKNOWN_SUM, Sources, block_sums
from storaged.store.retired import open_base

_NOWHERE = 0
"""A layer that does not exist: what is inherited from it reads as damaged."""
_SECTOR = 512


def possible_bases(oid: int, others: Iterable[int]) -> tuple[int, ...]:
    """Return those of `others` that an object could inherit from."""
    layer = layer_of(oid)
    older = (other for other in others if other < oid and sibling(other, layer) == oid)
    return tuple(other for other in older if tag_of(layer_of(other)) == tag_of(layer))


def find_sources(
    disk: Disk, entry: StoredObject, fd: int, table: Sequence[int], bases: Iterable[int]
) -> Sources:
    """Return where the blocks of `table` lie: in the object's file `fd`, or in one of `bases`.

    Blocks, for one read of each file. Raises OSError.
    """
    own, own_sums = _content(disk, fd)
    wanted = {i for i, value in enumerate(table) if value and value != own_sums[i]}
    inheritable: set[int] = set()
    sources = bytearray(BLOCKS_PER_OBJECT)
    layers = [_NOWHERE]
    for base in sorted(bases, reverse=True):
        if not wanted:
            break
        if is_pack(base):
            inheritable |= wanted
            continue
        sums = _sums_of(disk, object_path(base, entry.pool, entry.pg))
        inheritable.update(i for i in wanted if sums[i])
        found = {i for i in wanted if sums[i] == table[i] != UNKNOWN_SUM}
        if found and len(layers) < MAX_BASES:
            layers.append(layer_of(base))
            wanted -= found
            for i in found:
                sources[i] = len(layers)
    for i in wanted & inheritable:
        # It has changed since the last flush. Zeros may be a write that never arrived.
        sectors = range(i * BLOCK_SIZE, (i + 1) * BLOCK_SIZE, _SECTOR)
        if not all(any(own[at : at + _SECTOR]) for at in sectors):
            sources[i] = layers.index(_NOWHERE) + 1
    return Sources(bytes(sources), tuple(layers))


def _sums_of(disk: Disk, path: str) -> list[int]:
    try:
        fd = open_base(disk, path)
    except FileNotFoundError:
        return [UNKNOWN_SUM] * BLOCKS_PER_OBJECT
    try:
        return _content(disk, fd)[1]
    finally:
        disk.close(fd)


def _content(disk: Disk, fd: int) -> tuple[bytes, list[int]]:
    """Return the data in an object's own file, and its checksums."""
    data, bad = read_around(disk, fd, OBJECT_SIZE, 0)
    data = data.ljust(OBJECT_SIZE, b"\0")
    sums = block_sums(memoryview(data))
    for i in bad:
        sums[i] = UNKNOWN_SUM
    return data, sums
