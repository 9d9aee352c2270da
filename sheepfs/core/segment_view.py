"""A node's *view*: shared memory in which it shows mounts on its host where blocks lie.

It has two *shelves*: the slots of records by object id, and pages of slots by address. A shelf is a
ring of entries (key, length, content), with a hash table of their *positions*, which only grow.

Always holds:
- Only the node writes, and it never waits for a reader.
- An entry counts only while the table has its position, and that is not below the shelf's oldest.
  So a reader checks both again after it has used the entry.
- kernels/local_blocks.c and node_view.h have the same numbers. A change of them, or of slots,
  needs a new `LAYOUT`.
Source: docs/internals/segments.md.
"""

from __future__ import annotations

import struct
from functools import cache
from typing import NamedTuple

LAYOUT = 1
EPOCH, SPAN = 0, 1
"""Words of 8 bytes: the node's epoch, and the blocks in each of its files."""
BUSY, BUSY_SIZE = 4096, 1 << 18
"""A byte for each address, modulo the size: not 0 if the file may lack its content."""
WAYS = 4
"""A bucket has so many keys, and then their positions."""
ENTRY = struct.Struct("<QQ")
SLOT = struct.Struct("<QQ8x")
"""Address and checksum. In a record, 2 bytes before it say of which block or page."""
PLACED_SIZE = 2 + SLOT.size
PAGE_SLOTS = 170
TABLES = 1 << 48
"""The first address in table files."""


class Shelf(NamedTuple):
    """Where a shelf lies: `oldest` and `table` in words, `ring` and `size` in bytes."""

    oldest: int
    table: int
    buckets: int
    ring: int
    size: int


PAGES = Shelf(3, 1 << 16, 4093, 40 << 20, 16 << 20)
RECORDS = Shelf(2, 1 << 17, 100_003, 8 << 20, 32 << 20)
SIZE = 56 << 20


@cache
def positions_in(size: int) -> struct.Struct:
    """Return what unpacks the numbers of the blocks and pages in so many bytes of slots."""
    return struct.Struct("<" + f"H{SLOT.size}x" * (size // PLACED_SIZE))
