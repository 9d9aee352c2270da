"""Blocks into shards, and back from any k of them. Pure; all of it takes processor time.

Always holds:
- Shards are returned only after all blocks were read back from them, through the parity.
- A block is returned only if it has the checksum that it had in its object (C6).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress, count

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, format_oid
from sheepfs.core.stripes import Code
from sheepfs.core.wire import Buffer
from sheepfs.core.zstd import zstd_module
from storaged.cold.galois import Multiply
from storaged.cold.pack_format import (
    CHUNK_BLOCKS,
    CHUNKS,
    Codec,
    Extent,
    Origin,
    Pack,
    damaged,
    encode_shard,
)
from storaged.cold.reed_solomon import derive
from storaged.store.format import block_sums, has_sums

_LEVEL = 3
_LEAST_SAVING = 1 / 8
"""Below this, a chunk is not worth decompressing at each read."""


def build(
    id: int,
    origin: Origin,
    code: Code,
    codec: Codec,
    data: Buffer,
    sums: Sequence[int],
    multiply: Multiply,
) -> list[bytes]:
    """Return the files of a new pack's shards, by slot.

    Args:
        data: the object's 4 MiB.
        sums: its table, with 0 for each block that is left out.

    Raises CorruptError: a block does not match the table, or was coded wrongly.
    """
    if (len(data), len(sums)) != (OBJECT_SIZE, BLOCKS_PER_OBJECT):
        raise ValueError("a pack is made of a whole object and its table")
    chunks = _stored_chunks(data, sums, codec)
    payloads = [b"".join(chunks[slot :: code.data]) for slot in range(code.data)]
    payloads += derive(code, dict(enumerate(payloads)), range(code.data, code.shards), multiply)
    digests = tuple(map(xxh3_64_intdigest, payloads))
    pack = Pack(id, origin, code, codec, tuple(map(len, chunks)), tuple(sums), digests)
    try:
        _read_back(pack, payloads, multiply)
    except CorruptError:
        _check_source(origin.oid, data, sums)
        raise
    return [encode_shard(pack, slot, payload) for slot, payload in enumerate(payloads)]


def _check_source(oid: int, data: Buffer, sums: Sequence[int]) -> None:
    """Name the bad blocks, if a pack cannot be read back because it was made of such."""
    found = block_sums(memoryview(data))
    if bad := [block for block, good in enumerate(sums) if good and good != found[block]]:
        raise CorruptError(f"object {format_oid(oid)} is damaged, and is not packed", bad)


def _stored_chunks(data: Buffer, sums: Sequence[int], codec: Codec) -> list[Buffer]:
    compressor = zstd_module().ZstdCompressor(_LEVEL)
    view, chunks = memoryview(data), []
    for first in range(0, BLOCKS_PER_OBJECT, CHUNK_BLOCKS):
        end = first + CHUNK_BLOCKS
        chunk: Buffer = view[first * BLOCK_SIZE : end * BLOCK_SIZE]
        if not all(sums[first:end]):
            blocks = (block for block in range(first, end) if sums[block])
            chunk = b"".join(view[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE] for n in blocks)
        if chunk and codec is Codec.ZSTD:
            smaller = compressor.compress(chunk, compressor.FLUSH_FRAME)
            if len(smaller) <= (1 - _LEAST_SAVING) * len(chunk):
                chunk = smaller
        chunks.append(chunk)
    return chunks


def _read_back(pack: Pack, payloads: Sequence[bytes], multiply: Multiply) -> None:
    """Derive the first m shards from the last k: each parity shard is a source or a result."""
    code = pack.code
    last = {slot: payloads[slot] for slot in range(code.parity, code.shards)}
    for slot, derived in enumerate(derive(code, last, range(code.parity), multiply)):
        if derived != payloads[slot].ljust(len(derived), b"\0"):
            raise damaged(pack.id, "its data cannot be decoded from its parity")
    for slot in range(code.data):
        end = 0
        for chunk in range(slot, CHUNKS, code.data):
            start, end, first = end, end + pack.lengths[chunk], chunk * CHUNK_BLOCKS
            sums = pack.sums[first : first + CHUNK_BLOCKS]
            _checked_chunk(chunk, sums, payloads[slot][start:end])


def unpack(pack: Pack, chunk: int, stored: bytes) -> dict[int, bytes]:
    """Return number -> bytes of the blocks of a chunk, from the range that `Pack.locate` names.

    Raises CorruptError, with the chunk's blocks.
    """
    first = chunk * CHUNK_BLOCKS
    return unpack_chunk(chunk, pack.sums[first : first + CHUNK_BLOCKS], stored)


def unpack_chunk(chunk: int, sums: Sequence[int], stored: bytes) -> dict[int, bytes]:
    """Like `unpack`, with the pack's checksums of just this chunk's blocks."""
    data, blocks = _checked_chunk(chunk, sums, stored), compress(count(chunk * CHUNK_BLOCKS), sums)
    return {block: data[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE] for i, block in enumerate(blocks)}


def _checked_chunk(chunk: int, sums: Sequence[int], stored: bytes) -> bytes:
    """Return the data of a chunk's blocks. Raises CorruptError."""
    expected = list(filter(None, sums))
    size, data = len(expected) * BLOCK_SIZE, stored
    if len(stored) < size:
        zstd = zstd_module()
        try:
            data = zstd.ZstdDecompressor().decompress(stored, max_length=size)
        except zstd.ZstdError:
            data = b""
    if len(data) != size or not has_sums(memoryview(data), expected):
        blocks = list(compress(count(chunk * CHUNK_BLOCKS), sums))
        raise CorruptError(f"chunk {chunk} of a pack is damaged", blocks)
    return data


def reconstruct(
    pack: Pack, extent: Extent, others: Mapping[int, bytes], multiply: Multiply
) -> bytes:
    """Return a range of one shard, from as much of that range as each of k others has.

    The result is unchecked: `unpack` or `encode_shard` checks it.
    """
    (derived,) = derive(pack.code, others, [extent.slot], multiply)
    length = extent.end - extent.start
    return derived[:length].ljust(length, b"\0")


def rebuild(pack: Pack, slot: int, others: Mapping[int, bytes], multiply: Multiply) -> bytes:
    """Return a lost shard's file, from the payloads of k others. Raises CorruptError."""
    whole = Extent(slot, 0, pack.payload_size(slot))
    return encode_shard(pack, slot, reconstruct(pack, whole, others, multiply))
