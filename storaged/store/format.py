"""An object's table of checksums, its sources, and bitmaps of its blocks.

Always holds: a table entry of 0 means that the block is zeros and is not read. A block whose
xxh3_64 happens to be 0 has the entry 1.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable
from itertools import compress
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs import kernels
from sheepfs.core.checksums import block_digests
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.core.runs import bits_of
from sheepfs.core.wire import Buffer
from sheepfs.kernels.block_reads import are_good
from sheepfs.runtime import buffers

FORMAT = 2
"""The oldest format of a data directory."""
MAX_BASES = 255
TABLE_SIZE = 8 * BLOCKS_PER_OBJECT
BITMAP_SIZE = BLOCKS_PER_OBJECT // 8


ZERO_BLOCK = bytes(BLOCK_SIZE)
_ZERO_DIGEST = xxh3_64_intdigest(ZERO_BLOCK)
EMPTY_TABLE = bytes(TABLE_SIZE)
UNKNOWN_SUM = 1
"""Placeholder checksum for a block that holds unknown data."""
SUMS = [struct.Struct(f"<{count}Q") for count in range(BLOCKS_PER_OBJECT + 1)]
"""`SUMS[n]` packs and unpacks n table entries at once."""
_are_good = kernels.pick(are_good)


def cluster_hash(cluster: str) -> int:
    """Return the number by which files name their cluster."""
    return xxh3_64_intdigest(cluster.encode())


class Sources(NamedTuple):
    """Where an heir's blocks are from, as in LAYOUT and in old headers.

    Attributes:
        sources: a byte for each block: 0 is its own (or a hole), k is `layers[k - 1]`.
        layers: of the objects of the same kind and index that blocks are inherited from, and
            the ids of packs.
    """

    sources: bytes
    layers: tuple[int, ...]


def block_sum(block: Buffer) -> int:
    """Return the table entry of one block of 4 KiB."""
    digest = xxh3_64_intdigest(block)
    if digest == _ZERO_DIGEST and bytes(block) == ZERO_BLOCK:
        return 0
    return digest or 1


def block_sums(view: memoryview) -> list[int]:
    """Return the table entries of the whole blocks in `view`."""
    noted = buffers.checksums_of(view)
    sums = array("Q", noted).tolist() if noted else block_digests(view)
    if _ZERO_DIGEST not in sums and 0 not in sums:
        return sums
    return [
        0
        if found == _ZERO_DIGEST
        and bytes(view[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE]) == ZERO_BLOCK
        else found or 1
        for i, found in enumerate(sums)
    ]


def has_sums(view: memoryview, sums: list[int]) -> bool:
    """Return whether whole blocks have these table entries."""
    # The kernel is faster, but compares digests. An entry differs from the digest for a block of
    # zeros, and for a block whose digest is 0.
    return _are_good(view, array("Q", sums)) or block_sums(view) == sums


def bitmap(numbers: Iterable[int]) -> bytes:
    """Return 128 bytes with the bits of these blocks set (the inverse of `blocks_in`)."""
    return bits_of(numbers).to_bytes(BITMAP_SIZE, "little")


def blocks_in(bitmap: Buffer) -> list[int]:
    """Return the block numbers whose bit is set in a `bitmap`."""
    # Binary digits, lowest first: shifting a 1,024-bit number for each bit is ten times slower.
    digits = bin(int.from_bytes(bitmap, "little"))[:1:-1]
    return list(compress(range(len(digits)), digits.encode().replace(b"0", b"\0")))
