"""Deciding what an old copy holds after a crash or damage, without asking other nodes. No I/O.

The old format overwrote data in place, so a crash left *dirty* files whose data, table and version
disagree, differently on each node. Recovery knows nothing of that. It takes the newest version,
and resyncs the copies whose version or lineage differs. These rules make that enough.

Always holds:
- Only a dirty file gets new checksums. Elsewhere, a block that fails its checksum is damaged (I11).
- A dirty file's lineage is a hash of its content, so unequal copies never look equal (I2).
- A dirty file that is not intact gets a lower version, so it loses to a peer's intact copy.
  That loses no flush, because every member has every flushed write (I1).
- A block that nothing vouches for is damaged, never zeros (I3).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import compress
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.stripes import is_pack
from storaged.legacy.headers import own_blocks
from storaged.legacy.old_directory import LOST, NO_SOURCES, Meta
from storaged.legacy.staging import ALL_BLOCKS, HOLE, Blocks
from storaged.store.format import SUMS
from storaged.store.rows import Block

_OLDEST_VERSION = 1
"""For a copy with blocks that no repair could verify, so that any other member's copy wins."""
_FIRST_HASHED_LINEAGE = 1 << 31
"""Lineages have 32 bits. The lower half is left to epochs."""
_CHECKSUMS_PER_SECTOR = 64


class Copy(NamedTuple):
    """An object as the segment store is to hold it."""

    version: int
    lineage: int
    blocks: Blocks

    def count_damaged(self) -> int:
        """Return how many blocks have a checksum, but no data here or in a pack."""
        return sum(not (b.data or b.holder or is_pack(b.source)) for b in self.blocks.values())


def mend(meta: Meta, found: Blocks) -> Copy | None:
    """Return what a file becomes, given the result of `locate`; None if nothing is left of it."""
    if not meta.has_table and _hash(table := _table_of(found)) == meta.table_sum:
        meta = replace(meta, table=table, has_table=True)  # The header vouches for the data.
    if meta.is_dirty and (meta.has_table or meta.sources):
        return _after_crash(meta, found)
    if meta.has_table:
        return Copy(meta.version, meta.lineage, _verified(meta, found))
    return _without_table(meta, found)


def _verified(meta: Meta, found: Blocks) -> Blocks:
    """Return the blocks that a good table names. Those that do not fit it are damaged."""
    return {
        n: found[n] if found.get(n, HOLE).checksum == meta.table[n] else _damaged(meta, n)
        for n in compress(ALL_BLOCKS, meta.table)
    }


def _after_crash(meta: Meta, found: Blocks) -> Copy:
    """Accept the blocks of a dirty file as interrupted writes, which have replaced flushed data.

    Refusing them would turn every crash of a whole cluster into I/O errors.
    """
    blocks = found
    if meta.has_table:
        # Holes are the only flushed content that can be restored, so data in them is dropped.
        blocks = {
            n: _damaged(meta, n) if block == LOST else block
            for n, block in found.items()
            if meta.table[n]
        }
    if LOST in blocks.values() or _doubts_packed_blocks(meta, blocks):
        return _with_hashed_lineage(_OLDEST_VERSION, blocks)
    # The header of a new file has the version of its first write, but not yet its blocks.
    may_be_new = not own_blocks(meta.table, meta.sources or NO_SOURCES)
    is_intact = meta.has_table and not may_be_new and _table_of(blocks) == list(meta.table)
    return _with_hashed_lineage(meta.version if is_intact else meta.version - 1, blocks)


def _doubts_packed_blocks(meta: Meta, blocks: Blocks) -> bool:
    """Return whether a packed block may have the checksum of a write whose data was lost.

    That block would be unreadable. Only the pack could tell, and it is on other nodes.
    """
    sources = meta.sources or NO_SOURCES
    written = sum(sources[n] not in (0, block.source) for n, block in blocks.items())
    has_all_writes = meta.has_table and written >= meta.pending
    return not has_all_writes and any(is_pack(block.source) for block in blocks.values())


def _without_table(meta: Meta, found: Blocks) -> Copy | None:
    """Keep the blocks on which the data and an unverified table agree."""
    good = {n: b for n, b in found.items() if b.checksum == meta.table[n] and b != LOST}
    # A wiped sector of the table reads as holes, so holes count only beside a good checksum.
    sectors = {n // _CHECKSUMS_PER_SECTOR for n in good}
    blocks = {
        n: good.get(n, LOST)
        for n in ALL_BLOCKS
        if n in found or meta.table[n] or n // _CHECKSUMS_PER_SECTOR not in sectors
    }
    if meta.version and not meta.is_dirty:
        return Copy(meta.version, meta.lineage, blocks)
    # A file that was never flushed has no good block, and no map names it. If a map does name
    # the object, it is now missing, which is an error until a peer supplies it.
    return _with_hashed_lineage(_OLDEST_VERSION, blocks) if good else None


def _damaged(meta: Meta, n: int) -> Block:
    """Return a block without data. It keeps its checksum, by which a repair is verified."""
    return Block(None, meta.table[n], meta.sources[n] if meta.sources else 0)


def _with_hashed_lineage(version: int, blocks: Blocks) -> Copy:
    lineage = _FIRST_HASHED_LINEAGE + _hash(_table_of(blocks)) % _FIRST_HASHED_LINEAGE
    return Copy(max(version, _OLDEST_VERSION), lineage, blocks)


def _table_of(blocks: Blocks) -> list[int]:
    return [blocks.get(n, HOLE).checksum or 0 for n in ALL_BLOCKS]


def _hash(table: Sequence[int]) -> int:
    return xxh3_64_intdigest(SUMS[BLOCKS_PER_OBJECT].pack(*table))
