"""The bytes of a shard file: a header that describes the whole pack, then this shard's payload.

Always holds:
- A header is a function of the pack, the slot and the payload, so a repair makes the same bytes.
- Lengths are checked before they are used, and nothing is returned before the checksum (I11).
- Golden bytes in tests/unit/storaged/cold/test_packs.py pin the layout; a change needs a new
  `FORMAT`.
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.checksums import block_digests
from sheepfs.core.errors import CorruptError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, data_object
from sheepfs.core.pools import POOLS, class_of_pool
from sheepfs.core.stripes import (
    AFTER_SPLIT,
    COLD_POOLS,
    COPIES_SHIFT,
    MAX_DATA,
    MAX_PARITY,
    POOL_SHIFT,
    WITH_CLASS,
    Code,
)
from sheepfs.core.stripes import copies_of_pack as copies_of_pack
from sheepfs.core.wire import Buffer

FORMAT = 1
MAGIC = b"SHEEPSHD"
CHUNK_BLOCKS = 4
CHUNK_SIZE = CHUNK_BLOCKS * BLOCK_SIZE
CHUNKS = OBJECT_SIZE // CHUNK_SIZE
RANDOM_BITS = COPIES_SHIFT
NO_SUM = 0
"""In place of the checksum of a page that could not be decoded; it reads as damaged."""
_COPIES_OF_AN_OID = data_object(7, 0)
"""These bits are never all 0 in an object's id, and always in a pack's."""

_FIXED = struct.Struct("<8sIBBBBQQQQI4x")
"""magic, format, k, m, codec, slot, cluster hash, pack id, oid, version, lineage."""
_LENGTHS = struct.Struct(f"<{CHUNKS}H")
_SUM = struct.Struct("<Q")
_SUMS_OFFSET = _FIXED.size + _LENGTHS.size


def _whole_blocks(size: int) -> int:
    return -(-size // BLOCK_SIZE)


def _checked_size(shards: int, payload_size: int) -> int:
    """Return how much of a header precedes its checksum."""
    return _SUMS_OFFSET + _SUM.size * (BLOCKS_PER_OBJECT + shards + _whole_blocks(payload_size))


def _header_size(shards: int, payload_size: int) -> int:
    return BLOCK_SIZE * _whole_blocks(_checked_size(shards, payload_size) + _SUM.size)


MAX_HEADER_SIZE = _header_size(MAX_DATA + MAX_PARITY, OBJECT_SIZE)


def pack_id(pool: int, copies: int, random_bits: int, doublings: int = 0) -> int:
    """Return the id of a pack in a cold pool, of an object in the replicated pool `copies`.

    With the stripe's number it names the object's placement group (C4), as of so many `doublings`.
    """
    if not (pool in COLD_POOLS and copies in POOLS and not random_bits >> RANDOM_BITS):
        raise ValueError(f"no pack has pool {pool}, {copies} copies and number {random_bits:#x}")
    if class_of_pool(copies):
        random_bits = (copies << 5 | doublings) << RANDOM_BITS - 10 | random_bits >> 10
        copies = WITH_CLASS
    elif doublings:
        random_bits = (copies << 4 | doublings - 1) << RANDOM_BITS - 7 | random_bits >> 7
        copies = AFTER_SPLIT
    return pool << POOL_SHIFT | copies << RANDOM_BITS | random_bits & ~_COPIES_OF_AN_OID


def pool_of_pack(pack: int) -> int:
    """Return the cold pool in a pack's id."""
    return pack >> POOL_SHIFT


class Codec(IntEnum):
    """How those chunks are stored that are shorter than their blocks."""

    NONE = 0
    ZSTD = 1


class Origin(NamedTuple):
    """The state of the object whose blocks were packed; `cluster` is the hash of its id."""

    cluster: int
    oid: int
    version: int
    lineage: int


class Extent(NamedTuple):
    """A range of one shard's payload."""

    slot: int
    start: int
    end: int


@dataclass(frozen=True)
class Pack:
    """What all shards of a pack say alike.

    Attributes:
        lengths: of each chunk as it is stored.
        sums: each block's entry in the object's table; 0: it is not in the pack.
        digests: of each shard's payload.
    """

    id: int
    origin: Origin
    code: Code
    codec: Codec
    lengths: tuple[int, ...]
    sums: tuple[int, ...]
    digests: tuple[int, ...]

    def blocks_of(self, chunk: int) -> list[int]:
        """Return the numbers of the blocks that a chunk has."""
        first = chunk * CHUNK_BLOCKS
        return [block for block in range(first, first + CHUNK_BLOCKS) if self.sums[block]]

    def locate(self, chunk: int) -> Extent:
        """Return where a chunk is stored."""
        slot = chunk % self.code.data
        start = sum(self.lengths[slot : chunk : self.code.data])
        return Extent(slot, start, start + self.lengths[chunk])

    def payload_size(self, slot: int) -> int:
        """Return the bytes of a shard behind its header."""
        return self._sizes[slot][1]

    def header_size(self, slot: int) -> int:
        """Return the offset of a shard's payload in its file."""
        return self._sizes[slot][0]

    @cached_property
    def _sizes(self) -> list[tuple[int, int]]:
        """Of each shard's header and payload; every read needs them."""
        sizes = (_payload_size(self.code, self.lengths, slot) for slot in range(self.code.shards))
        return [(_header_size(self.code.shards, size), size) for size in sizes]


def _payload_size(code: Code, lengths: tuple[int, ...], slot: int) -> int:
    covered = [slot] if slot < code.data else range(code.data)
    return max(sum(lengths[each :: code.data]) for each in covered)


class ShardHeader(NamedTuple):
    """A verified header. `page_sums` has the checksum of each 4 KiB of the payload."""

    pack: Pack
    slot: int
    page_sums: tuple[int, ...]

    def check(self, first_page: int, count: int, data: bytes) -> None:
        """Check whole pages of the payload, of which the last may be short (CorruptError)."""
        expected = self.page_sums[first_page : first_page + count]
        if len(data) > OBJECT_SIZE or tuple(block_digests(memoryview(data))) != expected:
            raise damaged(self.pack.id, f"a checksum of shard {self.slot} does not match")


def damaged(pack: int, why: str) -> CorruptError:
    """Return the error for a damaged part of a pack."""
    return CorruptError(f"pack {pack:016x}: {why}")


def encode_shard(pack: Pack, slot: int, payload: Buffer, lacking: Collection[int] = ()) -> bytes:
    """Return a shard's file. Raises CorruptError if the pack has another payload there.

    Args:
        lacking: the unknown pages of a partial shard.
    """
    return _encode_header(pack, slot, payload, lacking) + payload


def _encode_header(pack: Pack, slot: int, payload: Buffer, lacking: Collection[int] = ()) -> bytes:
    if not lacking and xxh3_64_intdigest(payload) != pack.digests[slot]:
        raise damaged(pack.id, f"shard {slot} does not have its digest")
    code, (cluster, *state) = pack.code, pack.origin
    page_sums = list(block_digests(memoryview(payload)))
    for page in lacking:
        page_sums[page] = NO_SUM
    sums = (*pack.sums, *pack.digests, *page_sums)
    header = (
        _FIXED.pack(
            MAGIC, FORMAT, code.data, code.parity, pack.codec, slot, cluster, pack.id, *state
        )
        + _LENGTHS.pack(*pack.lengths)
        + struct.pack(f"<{len(sums)}Q", *sums)
    )
    header += _SUM.pack(xxh3_64_intdigest(header))
    return header.ljust(pack.header_size(slot), b"\0")


def decode_header(cluster: int, pack: int, slot: int, data: bytes) -> ShardHeader:
    """Check and decode the first `MAX_HEADER_SIZE` bytes of a shard's file, or all that it has.

    Raises CorruptError: they are not the header of this shard of this cluster.
    """
    try:
        magic, edition, k, m, codec, *names, oid, version, lineage = _FIXED.unpack_from(data)
        if (magic, edition) != (MAGIC, FORMAT):
            raise ValueError(f"it is not of format {FORMAT}")
        code, lengths = Code(k, m), _LENGTHS.unpack_from(data, _FIXED.size)
        if max(lengths) > CHUNK_SIZE or slot >= code.shards:
            raise ValueError("a length or the slot is out of range")
        size = _checked_size(code.shards, _payload_size(code, lengths, slot))
        if _SUM.unpack_from(data, size)[0] != xxh3_64_intdigest(data[:size]):
            raise ValueError("its checksum does not match")
        if names != [slot, cluster, pack]:
            raise ValueError("it is that of another shard or cluster")
        sums = struct.unpack_from(f"<{(size - _SUMS_OFFSET) // _SUM.size}Q", data, _SUMS_OFFSET)
        origin, pages = Origin(cluster, oid, version, lineage), BLOCKS_PER_OBJECT + code.shards
        blocks, digests = sums[:BLOCKS_PER_OBJECT], sums[BLOCKS_PER_OBJECT:pages]
        found = Pack(pack, origin, code, Codec(codec), lengths, blocks, digests)
    except (ValueError, struct.error, UsageError) as error:
        raise damaged(pack, f"the header of shard {slot} is unusable: {error}") from error
    return ShardHeader(found, slot, sums[pages:])


def check_shard(cluster: int, pack: int, slot: int, data: bytes) -> ShardHeader:
    """Check a shard's whole file, and return its header. Raises CorruptError."""
    header = decode_header(cluster, pack, slot, data)
    size = header.pack.header_size(slot)
    if _encode_header(header.pack, slot, memoryview(data)[size:]) != data[:size]:
        raise damaged(pack, f"the header of shard {slot} does not match its payload")
    return header


def decode_shard(cluster: int, pack: int, slot: int, data: bytes) -> tuple[ShardHeader, bytes]:
    """Like `check_shard`, and return a copy of the payload too."""
    header = check_shard(cluster, pack, slot, data)
    return header, data[header.pack.header_size(slot) :]
