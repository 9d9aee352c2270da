"""Counting the blocks that only one of a family's objects reads, from their checksum tables.

Always holds:
- No data is read, and nothing depends on how a node shares, packs or places blocks.
- Blocks with one position and checksum count as one. So a block that was written again with the
  same bytes counts as shared: the count may be too low, but not too high.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from itertools import compress

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, layer_of, serial_of

_Block = tuple[int, int]
"""Position in the object, and checksum."""


async def exclusive_blocks(
    sums: Callable[[int], Awaitable[bytes]], wanted: Mapping[int, int], others: Collection[int]
) -> dict[int, int]:
    """Return how many blocks each wanted object reads that no other one does.

    Each table is fetched at most once.

    Args:
        sums: fetches an object's checksum table.
        wanted: object id -> how many such blocks it is known to have at least.
        others: the remaining live objects of the same family, pool and index.

    Raises:
        SheepError: of `sums`.
    """
    seen: set[_Block] = set()
    only_in: dict[_Block, int] = {}
    for oid in wanted:
        blocks = _blocks(await sums(oid))
        for block in only_in.keys() & blocks:
            del only_in[block]
        only_in |= dict.fromkeys(blocks - seen, oid)
        seen |= blocks
    counts = Counter(only_in.values())
    for other in _likely_bases_first(others, max(map(_serial, wanted))):
        if all(counts[oid] <= known for oid, known in wanted.items()):
            break
        counts.subtract(map(only_in.pop, only_in.keys() & _blocks(await sums(other))))
    return {oid: max(counts[oid], known) for oid, known in wanted.items()}


def _likely_bases_first(objects: Collection[int], serial: int) -> list[int]:
    """A disk inherits from its last snapshot, and a clone among many from the oldest object."""
    oldest = min(objects, key=_serial, default=0)
    return sorted(
        objects, key=lambda oid: (oid != oldest, _serial(oid) > serial, abs(_serial(oid) - serial))
    )


def _serial(oid: int) -> int:
    return serial_of(layer_of(oid))


def _blocks(table: bytes) -> set[_Block]:
    if len(table) != 8 * BLOCKS_PER_OBJECT:
        raise ProtocolError(f"a checksum table of {len(table)} bytes")
    sums = array("Q", table)  # Only compared: their byte order does not matter.
    return set(compress(enumerate(sums), sums))
