"""Slices: what one shard has of some chunks of one data shard. Pure.

Each shard's header describes the whole pack. So any shard can tell which range of it covers those
chunks, and a reader needs no directory: the data shard's slice has them, and so have any k others.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError, ProtocolError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.core.stripes import Code
from sheepfs.core.zstd import zstd_module
from storaged.cold.galois import Multiply
from storaged.cold.pack_format import CHUNK_BLOCKS, CHUNKS, Pack, ShardHeader
from storaged.cold.packing import unpack_chunk
from storaged.cold.reed_solomon import derive

NO_DATA = 255
"""In place of a data shard: only lengths and checksums are wanted."""
IN_LOOP = 65
"""Spans of up to so many chunks, as any read of 1 MiB has, are handled in the event loop: threads
would take longer."""
BlockPlace: TypeAlias = tuple[int, int, int, int]
"""Length and offset in a shard's file, where the block ends in what that decompresses to (0: it
is the block), and its checksum."""


class Span(NamedTuple):
    """Those of the chunks from `first` to before `end` that lie in one data shard."""

    slot: int
    first: int = 0
    end: int = CHUNKS

    def chunks(self, code: Code) -> range:
        """Return their numbers."""
        if not 0 <= self.slot < code.data:
            return range(0)
        return range(self.first + (self.slot - self.first) % code.data, self.end, code.data)

    def extent(self, pack: Pack) -> tuple[int, int]:
        """Return their range in the payload of each shard."""
        chunks = self.chunks(pack.code)
        return (pack.locate(chunks[0]).start, pack.locate(chunks[-1]).end) if chunks else (0, 0)


class Slice(NamedTuple):
    """`lengths` and `sums` are of all chunks from a span's first to its end."""

    lengths: tuple[int, ...]
    sums: tuple[int, ...]
    data: bytes

    @classmethod
    def of(cls, pack: Pack, span: Span, data: bytes) -> Slice:
        """Return the slice of a shard that has `data` in the span's extent."""
        sums = pack.sums[span.first * CHUNK_BLOCKS : span.end * CHUNK_BLOCKS]
        return cls(pack.lengths[span.first : span.end], sums, data)

    def encode(self) -> bytes:
        """Return the payload of a reply."""
        numbers = struct.pack(f"<{len(self.lengths)}H{len(self.sums)}Q", *self.lengths, *self.sums)
        return numbers + self.data

    @classmethod
    def decode(cls, span: Span, body: bytes) -> Slice:
        """Parse `encode`'s bytes (ProtocolError)."""
        count = span.end - span.first
        layout = f"<{count}H{count * CHUNK_BLOCKS}Q"
        try:
            numbers = struct.unpack_from(layout, body)
        except struct.error as error:
            raise ProtocolError(f"not a slice of a shard: {error}") from error
        return cls(numbers[:count], numbers[count:], body[struct.calcsize(layout) :])


def reconstruct(code: Code, span: Span, others: Mapping[int, Slice], multiply: Multiply) -> Slice:
    """Return the data shard's slice, from k others. It is unchecked until `blocks_in`."""
    known = {slot: others[slot].data for slot in sorted(others)[: code.data]}
    (data,) = derive(code, known, [span.slot], multiply)
    return others[min(others)]._replace(data=data)


def blocks_in(code: Code, span: Span, found: Slice) -> dict[int, bytes]:
    """Return number -> bytes of the blocks in the data shard's slice that have their checksums."""
    blocks: dict[int, bytes] = {}
    start = 0
    for chunk in span.chunks(code):
        at = chunk - span.first
        length = found.lengths[at]
        stored = found.data[start : start + length].ljust(length, b"\0")
        start += length
        sums = found.sums[at * CHUNK_BLOCKS : (at + 1) * CHUNK_BLOCKS]
        try:
            blocks |= unpack_chunk(chunk, sums, stored)
        except CorruptError:
            continue
    return blocks


def place_of_block(header: ShardHeader, block: int) -> BlockPlace | None:
    """Return where a block lies if this is its data shard; None if the pack lacks it."""
    pack, chunk = header.pack, block // CHUNK_BLOCKS
    if block >= BLOCKS_PER_OBJECT or not (checksum := pack.sums[block]):
        return None
    k, length, within = pack.code.data, pack.lengths[chunk], block % CHUNK_BLOCKS
    offset = pack.header_size(header.slot) + sum(pack.lengths[chunk % k : chunk : k])
    sums = pack.sums[block - within : block - within + CHUNK_BLOCKS]
    start = (within - sums[:within].count(0)) * BLOCK_SIZE
    if length < (CHUNK_BLOCKS - sums.count(0)) * BLOCK_SIZE:
        return length, offset, start + BLOCK_SIZE, checksum
    return BLOCK_SIZE, offset + start, 0, checksum


def block_in(stored: bytes | bytearray, place: BlockPlace) -> bytes | None:
    """Return the block in the bytes of its place, if it has its checksum."""
    _, _, end, checksum = place
    if end:
        zstd = zstd_module()
        try:
            stored = zstd.ZstdDecompressor().decompress(stored, max_length=end)[-BLOCK_SIZE:]
        except zstd.ZstdError:
            return None
    return bytes(stored) if xxh3_64_intdigest(stored) == checksum else None
