"""The on-disk format of the intent log: frames of numbered entries, in blocks of 4 KiB.

A frame is a header block, one data block for each of its write entries, and the same header again.
Its blocks may lie anywhere in the file: a reader finds headers by their checksums. Each of the
file's first two blocks is a label with the size that it has at least.

Always holds:
- One bad block loses no entry, and the data of at most one, whose checksum is still known.
- A VM's data never passes for a header: the checksum is seeded with a nonce that no VM knows.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer

NAME = "intent.log"
UNLABELLED = "intent.unlabelled"
"""An empty file: a replay has checked the labels, and freed them for their room."""
MAGIC = b"SHEEPINT"
_LABEL_MAGIC = b"SHEEPLEN"
LABELS = 2
REVOKE = 0xFFFF
"""In place of a block number: the object's entries numbered below `version` are void."""
_SUM = struct.Struct("<Q")
_HEADER = struct.Struct("<QQQQI")
_ENTRY = struct.Struct("<QQQIHHB3x")
_START = len(MAGIC) + _SUM.size


class Entry(NamedTuple):
    """One flushed block of an object, or a revocation.

    Attributes:
        version: the object's, at that flush.
        check: the block's entry in the object's table.
        place: the block of the log that has the data.
    """

    oid: int
    version: int
    check: int
    place: int
    block: int
    pg: int
    pool: int


class Frame(NamedTuple):
    """What a header says.

    Attributes:
        first: the number of its first entry.
        begin, end: the numbers of the append that it belongs to. Earlier appends were durable.
        floor: entries below this number are void.
    """

    first: int
    begin: int
    end: int
    floor: int
    entries: Sequence[Entry]


def encode_label(nonce: int, blocks: int) -> bytes:
    """Return a label. Only its first sector says anything, so it is replaced atomically."""
    body = _SUM.pack(blocks)
    check = _SUM.pack(xxh3_64_intdigest(body, nonce))
    return (_LABEL_MAGIC + check + body).ljust(BLOCK_SIZE, b"\0")


def decode_label(nonce: int, block: bytes) -> int | None:
    """Return the number of blocks that a label names; None if it is damaged."""
    blocks = int.from_bytes(block[_START : _START + _SUM.size], "little")
    return blocks if block == encode_label(nonce, blocks) else None


def decode_frame(nonce: int, block: Buffer) -> Frame | None:
    """Return the frame whose header this block is; None if it is data, or damaged."""
    if len(block) != BLOCK_SIZE or block[: len(MAGIC)] != MAGIC:
        return None
    first, begin, end, floor, count = _HEADER.unpack_from(block, _START)
    body = block[_START : _START + _HEADER.size + count * _ENTRY.size]
    if _SUM.unpack_from(block, len(MAGIC)) != (xxh3_64_intdigest(body, nonce),):
        return None
    entries = [Entry(*fields) for fields in _ENTRY.iter_unpack(body[_HEADER.size :])]
    return Frame(first, begin, end, floor, entries)
