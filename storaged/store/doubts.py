"""Blocks that do not match their checksums, and how other copies vouch for them.

In a suspect, a block that differs from the last flush was either written since or is damaged. Its
own table cannot tell which, but other copies can: flushed content is valid after a crash, and
content that two disks agree on is not damage. In any other copy such a block is damaged.

Always holds:
- A block is judged by its checksum, not by its source: a copy that is behind can vouch, too.
- Without a good table all blocks are in doubt, and zeros first of all: a file that lost its content
  reads as zeros, and missing is never zeros (I3).
- A copy that has lost its version cannot tell which others are stale. So if its data shows that
  its table has survived, the blocks that match the table are not in doubt.
- Data where zeros were flushed counts only if a peer vouches for it: zeros are always at hand.
- No write changes an inherited block in place, so a crash does not excuse its damage.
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
_NEVER = (1 << 64) - 1
"""Higher than any real version."""


class Doubts(NamedTuple):
    """What one copy asks the others.

    Attributes:
        version: as of the copy's last flush, like `lineage`.
        flushed: checksums of the blocks in doubt as they were flushed; 0 for all others. Where
            that is not known, or they were zeros, `UNKNOWN_SUM`.
        found: checksums of all blocks as found on disk, here and on the peers asked so far. Empty
            if only flushed content is acceptable.
        table: checksums of all blocks as far as the copy knows them; not sent, like the rest.
        zeros: blocks in doubt that were flushed as zeros.
    """

    version: int
    lineage: int
    flushed: bytes
    found: tuple[bytes, ...] = ()
    table: bytes = b""
    zeros: frozenset[int] = frozenset()

    @property
    def blocks(self) -> set[int]:
        """The numbers of the blocks in doubt."""
        return {i for i, value in enumerate(_ALL.unpack(self.flushed)) if value}

    @property
    def has_header(self) -> bool:
        """Whether the copy knows its version."""
        return self.version != _NEVER

    def is_behind(self, version: int) -> bool:
        """Return whether a copy of this version lacks what was flushed here; 0 means unknown.

        Content that several such copies agree on may just be stale.
        """
        return self.has_header and 0 < version < self.version

    def without_restored(self, sums: bytes, changed: Container[int]) -> Self:
        """Return the doubts that are left once the `changed` blocks have these checksums."""
        pairs = enumerate(zip(_ALL.unpack(self.flushed), _ALL.unpack(sums), strict=True))
        left = (0 if was == now and i in changed else was for i, (was, now) in pairs)
        return self._replace(flushed=_ALL.pack(*left))

    def encode(self) -> bytes:
        """Return the payload of a VOUCH; version and lineage go into its header."""
        return b"".join((self.flushed, *self.found))

    @classmethod
    def decode(cls, version: int, lineage: int, body: Buffer) -> Doubts:
        """Parse `encode`'s bytes (ProtocolError)."""
        if not body or len(body) % TABLE_SIZE:
            raise ProtocolError("VOUCH carries tables of 8192 bytes")
        first, *found = (
            bytes(body[at : at + TABLE_SIZE]) for at in range(0, len(body), TABLE_SIZE)
        )
        return cls(version, lineage, first, tuple(found))


class Ballot(NamedTuple):
    """A copy's header and table. `blocks`: how many are in its own file."""

    version: int
    lineage: int
    table: bytes
    blocks: int
