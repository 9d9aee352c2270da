"""The payloads of PULL_MANY and of its reply (docs/internals/wire.md). Pure.

Always holds: a payload is checked as a whole before any part of it is returned (I11).
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import BLOCK_SIZE, place_of
from sheepfs.core.wire import Buffer
from storaged.store.format import BITMAP_SIZE, TABLE_SIZE
from storaged.store.rows import Base, Changes, PeerCopy

MOST_OBJECTS = 32
"""In one request. The source compares them in one step of its event loop."""
_COPY = struct.Struct("<Q?B")
"""An object's id, whether its checksums follow, and the number of packs behind those."""
_CHANGES = struct.Struct(f"<QQIQQQ{BITMAP_SIZE}s{BITMAP_SIZE}sH")
"""An object's id, the fields of `Changes` and its `Base`, and the number of blocks that follow."""
_DECLINED = bytes(_CHANGES.size)


class _Reader:
    """Takes a payload apart, from its start."""

    def __init__(self, payload: Buffer) -> None:
        self.rest = memoryview(payload)

    def take(self, size: int) -> memoryview:
        if size > len(self.rest):
            raise ProtocolError("a batch ends within an object")
        taken, self.rest = self.rest[:size], self.rest[size:]
        return taken


def encode_request(copies: Sequence[PeerCopy]) -> bytes:
    """Return the payload of a request."""
    parts: list[bytes] = []
    for oid, checksums, packs in copies:
        head = _COPY.pack(oid, bool(checksums), len(packs))
        parts += head, checksums, struct.pack(f"<{len(packs)}Q", *packs)
    return b"".join(parts)


def decode_request(payload: Buffer) -> list[PeerCopy]:
    """Parse a request; the result does not refer to `payload`. Raises ProtocolError."""
    reader = _Reader(payload)
    copies: list[PeerCopy] = []
    while reader.rest and len(copies) < MOST_OBJECTS:
        oid, has_checksums, pack_count = _COPY.unpack(reader.take(_COPY.size))
        checksums = bytes(reader.take(TABLE_SIZE)) if has_checksums else b""
        packs = struct.unpack(f"<{pack_count}Q", reader.take(8 * pack_count))
        copies.append(PeerCopy(oid, checksums, packs))
    if reader.rest or not copies or len({copy.oid for copy in copies}) < len(copies):
        raise ProtocolError(f"a batch has 1 to {MOST_OBJECTS} different objects")
    return copies


def encode_reply(copies: Sequence[PeerCopy], answers: Sequence[Changes | None]) -> bytes:
    """Return the payload that answers for the first of some copies. None declines one."""
    parts: list[Buffer] = []
    for copy, changes in zip(copies, answers, strict=False):
        if changes is None:
            parts.append(_DECLINED)
            continue
        version, lineage, base, written, discarded, data = changes
        bitmaps = [mask.to_bytes(BITMAP_SIZE, "little") for mask in (written, discarded)]
        head = _CHANGES.pack(copy.oid, version, lineage, *base, *bitmaps, len(data) // BLOCK_SIZE)
        parts += head, data
    return b"".join(parts)


def decode_reply(copies: Sequence[PeerCopy], payload: bytes) -> list[Changes | None]:
    """Parse the reply to a request for these copies. Raises ProtocolError."""
    reader = _Reader(payload)
    answers = [_decode_changes(copy, reader) for copy in copies if reader.rest]
    if reader.rest or not answers:
        raise ProtocolError(f"the reply to this batch must have 1 to {len(copies)} objects")
    if len(answers) > 1 and not all(changes.is_whole for changes in answers if changes):
        raise ProtocolError("a part of an object must be alone in its batch")
    return answers


def _decode_changes(copy: PeerCopy, reader: _Reader) -> Changes | None:
    head = bytes(reader.take(_CHANGES.size))
    if head == _DECLINED:
        return None
    oid, version, lineage, *of_base, written_bytes, discarded_bytes, count = _CHANGES.unpack(head)
    base = Base(*of_base)
    written = int.from_bytes(written_bytes, "little")
    discarded = int.from_bytes(discarded_bytes, "little")
    if oid != copy.oid:
        raise ProtocolError("a batch has an object that was not asked for")
    if base.oid and (copy.checksums or base.oid == oid or place_of(base.oid) != place_of(oid)):
        raise ProtocolError("a batch names a base that its object cannot have")
    if written & discarded or count > written.bit_count() or (written and not count):
        raise ProtocolError("the blocks in a batch do not fit their bitmaps")
    return Changes(version, lineage, base, written, discarded, reader.take(count * BLOCK_SIZE))
