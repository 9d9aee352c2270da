"""The index of a backup: which stored piece holds each block of the disk. Pure.

A disk is cut into segments of 32 MiB. Each lists its pieces, oldest first, and has a byte for each
block that names the block's piece. An increment adds pieces and leaves all others where they are.

Always holds:
- A block's piece is the last one in its segment that holds it, so pieces may be laid over each
  other in order. A block without a piece is zeros.
- A segment lists no piece that none of its blocks names.
- Changing a layout here needs a new `repository.FORMAT`.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE

SEGMENT_BLOCKS = 8192
SEGMENT_BYTES = SEGMENT_BLOCKS * BLOCK_SIZE
PAGE_SEGMENTS = 32
"""The index is stored in pages, each for 1 GiB of the disk."""
PAGE_BYTES = PAGE_SEGMENTS * SEGMENT_BYTES
PIECE_BLOCKS = 1024
MAX_PIECES = 254
MAX_OLD_PIECES = MAX_PIECES - SEGMENT_BLOCKS // PIECE_BLOCKS
"""This many leave room for a whole segment of new pieces."""
_GONE = MAX_PIECES + 1
_REQUEST_BLOCKS = 16
"""Asking for a piece costs about as much as reading this many blocks."""
_TOLERATED_BLOCKS = 512
"""A restore may read this much of a segment in vain before tiny increments help to compact it."""

_IS_SET = b"\0".ljust(256, b"\1")
_SEGMENT = struct.Struct("<BB")
_PIECE = struct.Struct("<I4sIIIHH")
RUN = struct.Struct("<HH")
_COUNT = struct.Struct("<H")

Run: TypeAlias = tuple[int, int]
"""The blocks [start, end) of a segment."""


class Piece(NamedTuple):
    """Up to 4 MiB of a segment's blocks, sealed together, somewhere in a backup's pack."""

    backup: str
    pack: int
    offset: int
    length: int
    first: int
    """Its first block in the segment."""
    blocks: int


@dataclass(slots=True)
class Segment:
    """The index of 32 MiB."""

    pieces: list[Piece] = field(default_factory=list)
    owners: bytearray = field(default_factory=lambda: bytearray(SEGMENT_BLOCKS))
    """For each block: 1 + the position of its piece; 0: zeros."""


Page: TypeAlias = dict[int, Segment]
"""Segments with data, by their number in the disk."""


def runs_of(marks: bytes | bytearray) -> list[Run]:
    """Return the runs of bytes that are not zero."""
    # Unlike a class of bytes, a first byte is searched for quickly.
    return [found.span() for found in re.finditer(b"\1\1*", marks.translate(_IS_SET))]


def mark(marks: bytearray, start: int, end: int, value: int) -> None:
    """Set the bytes [start, end)."""
    marks[start:end] = bytes((value,)) * (end - start)


def by_object(segment: int, values: bytes) -> dict[int, bytes]:
    """Split the values of a segment's blocks by the index of their object."""
    count = SEGMENT_BYTES // OBJECT_SIZE
    step = len(values) // count
    return {segment * count + n: values[n * step : (n + 1) * step] for n in range(count)}


# -- backup ---------------------------------------------------------------------------------


class Compactor:
    """Keeps restores from slowing down as increments pile up.

    A piece whose blocks were mostly replaced costs a restore more than it gives. So an increment
    also stores what is left of such pieces, which frees them. It spends on that an eighth of what
    changed. Tiny increments would never earn enough, so it adds 128 KiB once it meets a segment
    with much waste. Adding that always would multiply what a standby fetches for a tiny change.
    """

    def __init__(self) -> None:
        self._credit_blocks = 0.0
        self._extra_blocks = 32

    def plan(self, segment: Segment, written: Sequence[Run], zeroed: Sequence[Run]) -> list[Run]:
        """Take changed blocks and wasteful pieces out of a segment; return the blocks to store."""
        owners, wanted = segment.owners, bytearray(SEGMENT_BLOCKS)
        for start, end in (*written, *zeroed):
            mark(owners, start, end, 0)
        for start, end in written:
            mark(wanted, start, end, 1)
        self._credit_blocks += wanted.count(1) / 8
        live = {n: owners.count(n) for n in range(1, len(segment.pieces) + 1)}
        cost = {n: segment.pieces[n - 1].blocks + _REQUEST_BLOCKS for n in live}
        worth = {n: live[n] / cost[n] for n in live}
        wasteful = sorted((n for n in live if worth[n] <= 0.5), key=worth.__getitem__)
        if sum(cost[n] - live[n] for n in wasteful if live[n]) >= _TOLERATED_BLOCKS:
            self._credit_blocks += self._extra_blocks
            self._extra_blocks = 0
        dropped = set()
        for number in wasteful:
            if live[number] > max(self._credit_blocks, 0):
                break
            self._credit_blocks -= live.pop(number)
            dropped.add(number)
        while len(live) > MAX_OLD_PIECES:  # With or without credit.
            number = min(live, key=live.__getitem__)
            self._credit_blocks -= live.pop(number)
            dropped.add(number)
        for start, end in runs_of(owners.translate(bytes(n in dropped for n in range(256)))):
            mark(wanted, start, end, 1)
        keep_pieces(segment, list(live))
        return runs_of(wanted)


def keep_pieces(segment: Segment, kept: Sequence[int]) -> None:
    """Drop all pieces but those with these numbers in `owners`, which are in order."""
    renumbered = bytearray(256)
    for new, old in enumerate(kept, 1):
        renumbered[old] = new
    segment.pieces = [segment.pieces[old - 1] for old in kept]
    segment.owners = segment.owners.translate(renumbered)


def into_pieces(runs: Sequence[Run]) -> Iterator[list[Run]]:
    """Group runs so that no group has more blocks than a piece may."""
    group: list[Run] = []
    room = PIECE_BLOCKS
    for start, end in runs:
        while start < end:
            stop = min(end, start + room)
            group.append((start, stop))
            room, start = room - (stop - start), stop
            if not room:
                yield group
                group, room = [], PIECE_BLOCKS
    if group:
        yield group


def add_piece(segment: Segment, piece: Piece, runs: Sequence[Run]) -> None:
    """Make a stored piece the owner of its blocks."""
    segment.pieces.append(piece)
    for start, end in runs:
        mark(segment.owners, start, end, len(segment.pieces))


# -- restore --------------------------------------------------------------------------------


def difference(new: Segment, old: Segment | None) -> tuple[bytes, list[Run]]:
    """Return `new.owners` with zeros where a block is as in `old`, and the runs that became zeros.

    This holds for any two backups, related or not, because a piece never changes.
    """
    if old is None:
        return bytes(new.owners), []
    if not new.pieces:
        return bytes(new.owners), runs_of(old.owners)
    numbers = {piece: number for number, piece in enumerate(new.pieces, 1)}
    table = bytes((0, *(numbers.get(piece, _GONE) for piece in old.pieces))).ljust(256, b"\0")
    # As large integers, because a loop over the blocks takes milliseconds for each segment.
    now, before = int.from_bytes(new.owners), int.from_bytes(old.owners.translate(table))
    changed, zeroed = now & _byte_mask(now ^ before), before & ~_byte_mask(now)
    return changed.to_bytes(SEGMENT_BLOCKS), runs_of(zeroed.to_bytes(SEGMENT_BLOCKS))


def _byte_mask(owners: int) -> int:
    """Turn each byte that is not zero into 0xFF."""
    return int.from_bytes(owners.to_bytes(SEGMENT_BLOCKS).translate(_IS_SET)) * 0xFF


def header_bytes(contents: bytes) -> int:
    """Return where a piece's blocks begin."""
    count: int = _COUNT.unpack_from(contents)[0]
    return _COUNT.size + count * RUN.size


def runs_in(contents: bytes) -> Iterator[Run]:
    """Return the runs of blocks that a piece holds."""
    return RUN.iter_unpack(contents[_COUNT.size : header_bytes(contents)])


def lay_over(blocks: bytearray, contents: bytes, block_bytes: int = BLOCK_SIZE) -> None:
    """Copy what a piece holds into the blocks of its segment."""
    at = header_bytes(contents)
    with memoryview(contents) as view, memoryview(blocks) as target:
        for start, end in runs_in(contents):
            length = (end - start) * block_bytes
            target[start * block_bytes : end * block_bytes] = view[at : at + length]
            at += length


# -- layouts --------------------------------------------------------------------------------


def piece_header(runs: Sequence[Run]) -> bytes:
    """Return what precedes the blocks in a piece."""
    return _COUNT.pack(len(runs)) + b"".join(RUN.pack(*run) for run in runs)


def encode_page(page: Page) -> bytes:
    """Return a page as it is stored."""
    parts = []
    for number, segment in sorted(page.items()):
        parts.append(_SEGMENT.pack(number % PAGE_SEGMENTS, len(segment.pieces)))
        for backup, *place in segment.pieces:
            sequence, _, random = backup.partition("-")
            parts.append(_PIECE.pack(int(sequence), bytes.fromhex(random), *place))
        parts.append(bytes(segment.owners))
    return b"".join(parts)


def decode_page(page_number: int, data: bytes) -> Page:
    """Parse a page, which is authenticated."""
    page, at = {}, 0
    while at < len(data):
        within, count = _SEGMENT.unpack_from(data, at)
        at += _SEGMENT.size
        table = data[at : at + count * _PIECE.size]
        pieces = [
            Piece(backup_id(sequence, random), *place)
            for sequence, random, *place in _PIECE.iter_unpack(table)
        ]
        at += len(table) + SEGMENT_BLOCKS
        if at > len(data):
            raise ValueError("the page is cut off")
        owners = bytearray(data[at - SEGMENT_BLOCKS : at])
        page[page_number * PAGE_SEGMENTS + within] = Segment(pieces, owners)
    return page


def backup_id(sequence: int, random: bytes) -> str:
    """Return a backup's id. Ids sort by sequence number; four random bytes keep them unique."""
    return f"{sequence:08}-{random.hex()}"
