"""The on-disk format of an object file, and the checksums of its blocks.

An object file is sparse and describes itself:

    0          data, 4 MiB; a block that holds only zeros or is inherited may be a hole
    4 MiB      header, 4 KiB: the struct below, zero-padded; of an overlay also its sources
    + 4 KiB    table, 8 KiB: one little-endian xxh3_64 for each 4 KiB block of data

Always holds:
- A table entry of 0 means that the block is zeros and is not read. A block whose xxh3_64 happens to
  be 0 has the entry 1.
- Header and table are written with one pwrite and carry their own checksums.
- Each 512-byte sector of the header is self-contained: if power fails while an overlay's header is
  written, any mix of old and new sectors is valid (see `Overlay` for why).
- Golden bytes in tests/store/test_format.py pin the layout; a change needs a new `FORMAT`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from itertools import compress
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.checksums import block_digests
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, format_oid
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import WITHHELD_HOLE

FORMAT = 2
MAGIC = b"SHEEPOBJ"
_HEADER = struct.Struct("<8sIIQQIHBxIHHQQ")
"""magic, format, flags (0), oid, version, lineage, pg, pool, own blocks, number of bases, 0,
cluster hash, xxh3 of the table; then the xxh3 of all these."""
MAX_BASES = 255
_SECTOR = 512
_PAYLOAD = _SECTOR - 8
"""Each sector behind the header's first one: a piece of the sources, then its xxh3, seeded with
the oid plus the sector's number."""
_SECTORS = range(1, BLOCK_SIZE // _SECTOR)
_EMPTY_SECTOR = bytes(_SECTOR)
_SUM = struct.Struct("<Q")
HEADER_SIZE = BLOCK_SIZE
TABLE_SIZE = 8 * BLOCKS_PER_OBJECT
META_OFFSET = OBJECT_SIZE
META_SIZE = HEADER_SIZE + TABLE_SIZE
BITMAP_SIZE = BLOCKS_PER_OBJECT // 8

_U64 = (1 << 64) - 1

ZERO_BLOCK = bytes(BLOCK_SIZE)
_ZERO_DIGEST = xxh3_64_intdigest(ZERO_BLOCK)
EMPTY_TABLE = bytes(TABLE_SIZE)
UNKNOWN_SUM = 1
"""Placeholder checksum for a block that holds unknown data."""
LOST_BLOCK = b"SHEEPBAD" * (BLOCK_SIZE // 8)
"""Stands for flushed data that the intent log has lost: older data would pass for a write."""
LOST_SUM = xxh3_64_intdigest(LOST_BLOCK)
SUMS = [struct.Struct(f"<{count}Q") for count in range(BLOCKS_PER_OBJECT + 1)]
"""`SUMS[n]` packs and unpacks n table entries at once."""


class Header(NamedTuple):
    """A verified header. `blocks` counts the allocated blocks of the object's own file."""

    oid: int
    version: int
    lineage: int
    pool: int
    pg: int
    blocks: int
    cluster: int


def cluster_hash(cluster: str) -> int:
    """Return the number by which object files name their cluster."""
    return xxh3_64_intdigest(cluster.encode())


class SourcesLostError(CorruptError):
    """A header says that blocks are inherited, but their sources are unreadable."""


class Sources(NamedTuple):
    """Where an overlay's blocks lie, as on disk.

    Attributes:
        sources: a byte for each block: 0 is the own file (or a hole), k is `layers[k - 1]`.
        layers: of the objects of the same kind and index that blocks are inherited from, and
            the ids of packs.
    """

    sources: bytes
    layers: tuple[int, ...]


def _first_sector(header: Header, bases: int, check: int) -> bytes:
    start = _HEADER.pack(
        MAGIC,
        FORMAT,
        0,
        header.oid,
        header.version,
        header.lineage,
        header.pg,
        header.pool,
        header.blocks,
        bases,
        0,
        header.cluster,
        check,
    )
    return start + _SUM.pack(xxh3_64_intdigest(start))


def with_first_sector(meta: bytes, header: Header, bases: int, check: int) -> bytes:
    """Return `meta` with other values of what `decode_first_sector` returns."""
    start = _first_sector(header, bases, check)
    return start + meta[len(start) :]


def encode_meta(header: Header, table: Buffer, sources: Sources | None = None) -> bytes:
    """Return header and table as stored at `META_OFFSET`."""
    # While no block is inherited, the first sector does not rely on the others being written.
    is_plain = sources is None or sources.sources.count(0) == BLOCKS_PER_OBJECT
    bases = 0 if sources is None or is_plain else len(sources.layers)
    start = _first_sector(header, bases, xxh3_64_intdigest(table))
    if sources is None:
        return b"".join((start, bytes(HEADER_SIZE - len(start)), table))
    parts = [start, bytes(_SECTOR - len(start))]
    body = sources.sources + struct.pack(f"<{len(sources.layers)}Q", *sources.layers)
    for number in _SECTORS:
        piece = body[(number - 1) * _PAYLOAD : number * _PAYLOAD].ljust(_PAYLOAD, b"\0")
        parts += (piece, _SUM.pack(xxh3_64_intdigest(piece, header.oid + number & _U64)))
    return b"".join((*parts, table))


def _damaged(oid: int, why: str) -> CorruptError:
    return CorruptError(f"object {format_oid(oid)}: {why}")


def decode_first_sector(oid: int, cluster: int, meta: Buffer) -> tuple[Header, int, int]:
    """Check and decode a header; also return the number of its bases and the table's checksum.

    Raises CorruptError: it is not the header of this object of this cluster.
    """
    if len(meta) < META_SIZE:
        raise _damaged(oid, "the file ends before its header and table")
    view = memoryview(meta)
    fields = _HEADER.unpack_from(view)
    (own,) = _SUM.unpack_from(view, _HEADER.size)
    if fields[0] != MAGIC or xxh3_64_intdigest(view[: _HEADER.size]) != own:
        raise _damaged(oid, "the header's checksum does not match")
    _, edition, flags, found, version, lineage, pg, pool, blocks, count, _, owner, check = fields
    if edition != FORMAT or flags:
        raise _damaged(oid, f"file format {edition}, flags {flags:#x}: not known here")
    if found != oid or owner != cluster:
        raise _damaged(oid, "the header is that of another object or cluster")
    return Header(found, version, lineage, pool, pg, blocks, owner), count, check


def decode_header(
    oid: int, cluster: int, meta: Buffer, *, strict: bool = False
) -> tuple[Header, Sources | None, int]:
    """Check and decode a header with its sources; also return the table's checksum.

    Args:
        strict: refuse sources with a sector of zeros. Power may have failed just as the object
            became a plain one, but a bad sector looks the same.

    Raises:
        CorruptError: it is not the header of this object of this cluster.
        SourcesLostError: the header is right, but its sources are unreadable.
    """
    header, count, check = decode_first_sector(oid, cluster, meta)
    if not count:
        return header, None, check
    what = f"object {format_oid(oid)}"
    view = memoryview(meta)
    pieces = []
    for number in _SECTORS:
        sector = view[number * _SECTOR : (number + 1) * _SECTOR]
        (own,) = _SUM.unpack_from(sector, _PAYLOAD)
        piece = bytes(sector[:_PAYLOAD])
        is_padding = (number - 1) * _PAYLOAD >= BLOCKS_PER_OBJECT + _SUM.size * count
        is_blank = (is_padding or not strict) and sector == _EMPTY_SECTOR
        if not is_blank and xxh3_64_intdigest(piece, oid + number & _U64) != own:
            raise SourcesLostError(f"{what}: the checksum of its sources does not match")
        pieces.append(piece)
    body = b"".join(pieces)
    layers = struct.unpack_from(f"<{min(count, MAX_BASES)}Q", body, BLOCKS_PER_OBJECT)
    sources = body[:BLOCKS_PER_OBJECT]
    if count > MAX_BASES or max(sources) > count:
        raise SourcesLostError(f"{what}: blocks of its sources are none of its bases")
    return header, Sources(sources, layers), check


def decode_meta(oid: int, cluster: int, meta: Buffer) -> tuple[Header, bytearray, Sources | None]:
    """Check and decode `META_SIZE` bytes read at `META_OFFSET`.

    Raises CorruptError: they are not the header and table of this object of this cluster.
    """
    header, sources, check = decode_header(oid, cluster, meta, strict=True)
    table = bytearray(memoryview(meta)[HEADER_SIZE:META_SIZE])
    if xxh3_64_intdigest(table) != check:
        raise CorruptError(f"object {format_oid(oid)}: the table's checksum does not match")
    return header, table, sources


def unchecked_table(meta: bytes) -> tuple[int, ...]:
    """Return the table's entries, whatever the header says; 0 past the end of the file."""
    return SUMS[BLOCKS_PER_OBJECT].unpack(meta[HEADER_SIZE:].ljust(TABLE_SIZE, b"\0"))


def own_blocks(sums: Iterable[int], sources: Iterable[int]) -> int:
    """Count the blocks that are neither zeros nor inherited."""
    pairs = zip(sums, sources, strict=True)
    return sum(1 for entry, source in pairs if entry and not source and entry != WITHHELD_HOLE)


def block_sum(block: Buffer) -> int:
    """Return the table entry of one block of 4 KiB."""
    digest = xxh3_64_intdigest(block)
    if digest == _ZERO_DIGEST and bytes(block) == ZERO_BLOCK:
        return 0
    return digest or 1


def block_sums(view: memoryview) -> list[int]:
    """Return the table entries of the whole blocks in `view`."""
    sums = block_digests(view)
    if _ZERO_DIGEST not in sums and 0 not in sums:
        return sums
    return [
        0
        if found == _ZERO_DIGEST
        and bytes(view[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE]) == ZERO_BLOCK
        else found or 1
        for i, found in enumerate(sums)
    ]


def mismatches(view: memoryview, sums: tuple[int, ...]) -> list[int]:
    """Return the indexes in `sums` (none is 0) of the blocks of `view` that do not match.

    Blocks that `view` is too short for do not match.
    """
    found = block_digests(view)
    if tuple(found) == sums and len(view) == BLOCK_SIZE * len(sums):
        return []
    found += [0] * (len(sums) - len(found))
    # A digest of 0 is kept as 1. A block cut short has another digest than the whole block.
    return [i for i, good in enumerate(sums) if found[i] != good and (found[i] or 1) != good]


def bitmap_of(sums: Sequence[int]) -> bytes:
    """Return 128 bytes in which bit `i % 8` of byte `i // 8` says that block i holds data."""
    return bitmap(compress(range(len(sums)), sums))


def bitmap(numbers: Iterable[int]) -> bytes:
    """Return 128 bytes with the bits of these blocks set (the inverse of `blocks_in`)."""
    bits = bytearray(BITMAP_SIZE)
    for i in numbers:
        bits[i >> 3] |= 1 << (i & 7)
    return bytes(bits)


def blocks_in(bitmap: Buffer) -> list[int]:
    """Return the block numbers whose bit is set in a bitmap of `bitmap_of`."""
    # Binary digits, lowest first: shifting a 1,024-bit number for each bit is ten times slower.
    digits = bin(int.from_bytes(bitmap, "little"))[:1:-1]
    return [i for i, digit in enumerate(digits) if digit == "1"]
