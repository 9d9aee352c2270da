"""The header and table of an object file.

An object file is sparse and describes itself:

    0          data, 4 MiB; a block that holds only zeros or is inherited may be a hole
    4 MiB      header, 4 KiB: the struct below, zero-padded; of an overlay also its sources
    + 4 KiB    table, 8 KiB: one little-endian xxh3_64 for each 4 KiB block of data

Always holds: each sector of the header has its own checksum, and a blank one loses the sources.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, format_oid
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import WITHHELD_HOLE
from storaged.store.format import FORMAT, MAX_BASES, SUMS, TABLE_SIZE, Sources

MAGIC = b"SHEEPOBJ"
_HEADER = struct.Struct("<8sIIQQIHBxIHHQQ")
"""magic, format, flags (0), oid, version, lineage, pg, pool, own blocks, number of bases, 0,
cluster hash, xxh3 of the table; then the xxh3 of all these."""
_SECTOR = 512
_PAYLOAD = _SECTOR - 8
"""Each sector behind the header's first one: a piece of the sources, then its xxh3, seeded with
the oid plus the sector's number."""
_SECTORS = range(1, BLOCK_SIZE // _SECTOR)
_EMPTY_SECTOR = bytes(_SECTOR)
_SUM = struct.Struct("<Q")
HEADER_SIZE = BLOCK_SIZE
META_OFFSET = OBJECT_SIZE
META_SIZE = HEADER_SIZE + TABLE_SIZE
_U64 = (1 << 64) - 1
LOST_BLOCK = b"SHEEPBAD" * (BLOCK_SIZE // 8)
"""Stands for flushed data that the intent log has lost: older data would pass for a write."""
LOST_SUM = xxh3_64_intdigest(LOST_BLOCK)


class SourcesLostError(CorruptError):
    """A header says that blocks are inherited, but their sources are unreadable."""


class Header(NamedTuple):
    """A verified header. `blocks` counts the allocated blocks of the object's own file."""

    oid: int
    version: int
    lineage: int
    pool: int
    pg: int
    blocks: int
    cluster: int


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
        raise _damaged(oid, f"file format {edition}, flags {flags:#x}: not known to this version")
    if found != oid or owner != cluster:
        raise _damaged(oid, "the header is that of another object or cluster")
    return Header(found, version, lineage, pool, pg, blocks, owner), count, check


def decode_header(oid: int, cluster: int, meta: Buffer) -> tuple[Header, Sources | None, int]:
    """Check and decode a header with its sources; also return the table's checksum.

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
        is_blank = is_padding and sector == _EMPTY_SECTOR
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
    header, sources, check = decode_header(oid, cluster, meta)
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
