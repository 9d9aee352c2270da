"""The tags with which releases up to 64228979 *withheld* blocks that might lack flushed writes.

The upper half of such a block's checksum is a tag, and its data is in place. Nothing tags blocks
any more. The daemon takes them for damaged until an operator accepts them, and rescue reads them.

Always holds: a real checksum may have the tag too, so only the data shows that a block is withheld.
"""

from __future__ import annotations

TAG = b"OLD!"
WITHHELD_HOLE = int.from_bytes(bytes(4) + TAG, "little")
_LOWER = (1 << 32) - 1


def withheld_sum(checksum: int) -> int:
    """Return the table entry that withholds a block with this checksum."""
    return WITHHELD_HOLE | (checksum and (checksum & _LOWER or 1))


def is_tagged(entry: int) -> bool:
    """Return whether a table entry may withhold its block."""
    return entry & ~_LOWER == WITHHELD_HOLE


def withholds(entry: int, found: int) -> bool:
    """Return whether a table entry withholds a block whose data has the checksum `found`.

    If the data is missing (negative), only a hole counts: a retired base keeps none.
    """
    return entry != found and entry == withheld_sum(max(found, 0))


def is_intact(entry: int, found: int) -> bool:
    """Return whether data with the checksum `found` fits a table entry, withheld or not."""
    return entry == found or withholds(entry, found)
