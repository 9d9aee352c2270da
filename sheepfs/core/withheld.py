"""Withheld blocks: those of a last copy that may lack flushed writes.

Only their table entries change: the upper half becomes a tag. So every reader takes them for bad
blocks, an heir inherits that, and a write ends it, while the data stays in place.

Always holds: a real checksum may have the tag too, so only the data shows that a block is withheld.
"""

from __future__ import annotations

from sheepfs.core.errors import CorruptError

TAG = b"OLD!"
WITHHELD_HOLE = int.from_bytes(bytes(4) + TAG, "little")
_LOWER = (1 << 32) - 1


class WithheldError(CorruptError):
    """Blocks are outdated, and no operator has accepted them."""


def withheld_sum(checksum: int) -> int:
    """Return the table entry that withholds a block with this checksum."""
    return WITHHELD_HOLE | (checksum and (checksum & _LOWER or 1))


def is_tagged(entry: int) -> bool:
    """Return whether a table entry may withhold its block."""
    return entry & ~_LOWER == WITHHELD_HOLE


def seems_withheld(table: bytes) -> bool:
    """Return whether a table has more tags than chance explains."""
    return table.count(TAG) > 1


def withholds(entry: int, found: int) -> bool:
    """Return whether a table entry withholds a block whose data has the checksum `found`.

    If the data is missing (negative), only a hole counts: a retired base keeps none.
    """
    return entry != found and entry == withheld_sum(max(found, 0))


def is_intact(entry: int, found: int) -> bool:
    """Return whether data with the checksum `found` fits a table entry, withheld or not."""
    return entry == found or withholds(entry, found)
