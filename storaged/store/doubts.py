"""Blocks that do not match their checksums, and how other copies vouch for them.

Always holds: a block is judged by its checksum, not by its source. So a node that has missed writes
can vouch for it too.
"""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple, Self

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.wire import Buffer
from storaged.store.format import (
    SUMS,
    TABLE_SIZE,
)

_ALL = SUMS[BLOCKS_PER_OBJECT]


class Doubts(NamedTuple):
    """What one copy asks the others.

    Attributes:
        version: of the copy, like `lineage`.
        flushed: checksums of the blocks in doubt as they were flushed; 0 for all others. Where
            that is not known, or they were zeros, `UNKNOWN_SUM`.
        table: checksums of all blocks as far as the copy knows them; not sent, like the rest.
        zeros: blocks in doubt that were flushed as zeros.
    """

    version: int
    lineage: int
    flushed: bytes
    table: bytes = b""
    zeros: frozenset[int] = frozenset()

    @property
    def blocks(self) -> set[int]:
        """The numbers of the blocks in doubt."""
        return {i for i, value in enumerate(_ALL.unpack(self.flushed)) if value}

    def without_restored(self, sums: bytes, changed: Container[int]) -> Self:
        """Return the doubts that are left once the `changed` blocks have these checksums."""
        pairs = enumerate(zip(_ALL.unpack(self.flushed), _ALL.unpack(sums), strict=True))
        left = (0 if was == now and i in changed else was for i, (was, now) in pairs)
        return self._replace(flushed=_ALL.pack(*left))

    def encode(self) -> bytes:
        """Return the payload of a VOUCH; version and lineage go into its header."""
        return self.flushed

    @classmethod
    def decode(cls, version: int, lineage: int, body: Buffer) -> Doubts:
        """Parse `encode`'s bytes (ProtocolError)."""
        if not body or len(body) % TABLE_SIZE:
            raise ProtocolError("VOUCH carries tables of 8192 bytes")
        return cls(version, lineage, bytes(body[:TABLE_SIZE]))


class Ballot(NamedTuple):
    """A copy's header and table. `blocks`: how many are in its own file."""

    version: int
    lineage: int
    table: bytes
    blocks: int
