"""What rows do to a store: the payload of an append.

Always holds: effects are results, with their addresses. So a replay decides and allocates nothing,
and a new kind of row needs no new format.
"""

from __future__ import annotations

import struct

from sheepfs.core.wire import Buffer
from storaged.store.segments import strings

OVERHEAD = 64
"""Bytes that a payload has at most beyond those of its keys, values, spills and addresses."""
ALL_LAYERS = 0
_NO_SPILLS = strings.join(())


class Effects:
    """The effects of a row, or of the rows of an append."""

    def __init__(self) -> None:
        self.puts: dict[bytes, bytes] = {}
        """Changes of the index; an empty value removes its key."""
        self.logged: dict[int, bytes] = {}
        """Data that goes through the log, by address (S1)."""
        self.bypassing: dict[int, Buffer] = {}
        """Data for free blocks, which is made durable before the append (S2)."""
        self.spills: list[bytes] = []
        """How to make new pages of slots (record.py)."""
        self.taken: list[int] = []
        self.freed: list[int] = []
        self.objects = 0
        """The change of their number."""

    def encode(self) -> bytes:
        """Return all but the data."""
        logged, taken, freed = self.logged, self.taken, self.freed
        parts = (
            struct.pack("<q", self.objects),
            struct.pack(f"<{len(logged)}q", *logged),
            struct.pack(f"<{len(taken)}q", *taken) if taken else b"",
            struct.pack(f"<{len(freed)}q", *freed) if freed else b"",
            strings.join(self.spills) if self.spills else _NO_SPILLS,
        )
        return strings.join([*parts, *self.puts, *self.puts.values()])

    @classmethod
    def decode(cls, payload: bytes) -> Effects:
        """Return the effects in a verified payload; `logged` has addresses only."""
        self, parts = cls(), strings.split(payload)
        numbers = [list(struct.unpack(f"<{len(each) // 8}q", each)) for each in parts[:4]]
        # Release 64228979 lists flushed layers after the count, also in appends without rows.
        (self.objects, *_), logged, self.taken, self.freed = numbers
        self.logged = dict.fromkeys(logged, b"")
        self.spills, puts = strings.split(parts[4]), parts[5:]
        self.puts = dict(zip(puts, puts[len(puts) // 2 :], strict=False))
        return self
