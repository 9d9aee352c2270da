"""Comparing what was read of an object with its table, and with other copies. Pure.

Always holds: data that does not fit its slot is never passed on, nor is its checksum (S6).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import compress

from sheepfs.core.errors import (
    CorruptError,
)
from sheepfs.core.geometry import (
    BLOCKS_PER_OBJECT,
    format_oid,
)
from sheepfs.core.wire import Buffer
from storaged.segments.record import LOST_SLOT
from storaged.segments.rows import Contents, Stat, Table
from storaged.store.doubts import Doubts
from storaged.store.entry import Place
from storaged.store.format import (
    SUMS,
    UNKNOWN_SUM,
    ZERO_BLOCK,
    block_sum,
)
from storaged.store.packed import PackedBlocks, PackLostError
from storaged.store.patch import Difference

_ALL = SUMS[BLOCKS_PER_OBJECT]
BLOCKS = range(BLOCKS_PER_OBJECT)


def packed_among(table: Table, blocks: Iterable[int]) -> dict[int, int]:
    """Return block -> pack, for those of some blocks that lie in one."""
    packs, addresses, sources = table.stat.packs, table.addresses, table.sources
    return {n: sources[n] for n in blocks if sources[n] in packs and not addresses[n]}


def as_found(
    read: Contents, blocks: Collection[int], packed: PackedBlocks
) -> dict[int, tuple[Buffer, int]]:
    """Return data and real checksum of some blocks, holes too, whether they are good or not."""
    lent, found = packed.blocks(packed_among(read.table, blocks)), {}
    for n in blocks:
        data = lent.get(n) or read.data.get(n, ZERO_BLOCK)
        found[n] = data, block_sum(data) if n in lent else read.found.get(n, 0)
    return found


def intact(
    read: Contents, blocks: Collection[int], packed: PackedBlocks
) -> dict[int, tuple[Buffer, int]]:
    """Like `as_found`, for only the good ones."""
    entries = read.table.checksums
    return {n: each for n, each in as_found(read, blocks, packed).items() if each[1] == entries[n]}


def digests(read: Contents, trusted: Mapping[int, Place] | None = None) -> list[int]:
    """Return the real checksums of a whole object; `UNKNOWN_SUM` for what is damaged."""
    sums = list(read.table.checksums)
    packs = packed_among(read.table, BLOCKS)
    for n in compress(BLOCKS, read.table.checksums):
        if n not in packs:
            if read.found.get(n, 0) != sums[n]:
                sums[n] = UNKNOWN_SUM
        elif trusted is not None:
            is_same = n in trusted and trusted[n].base == packs[n]
            sums[n] = trusted[n].checksum if is_same else UNKNOWN_SUM
    return sums


def differing(theirs: Sequence[int], blocks: range, table: Table) -> list[int]:
    """Return the blocks whose entries are not those of another copy, or are lost.

    A lost one equals nothing: `UNKNOWN_SUM` is also how that copy asks for a block.
    """
    _, addresses, entries, sources = table
    return [
        n
        for n in blocks
        if entries[n] != theirs[n]
        or (entries[n] == UNKNOWN_SUM and (addresses[n], entries[n], sources[n]) == LOST_SLOT)
    ]


def difference(
    read: Contents, theirs: Sequence[int], blocks: range, packed: PackedBlocks, salvage: bool
) -> Difference:
    """Return what another copy lacks. Raises PacksNeededError; CorruptError unless `salvage`."""
    stat, _, entries, _ = table = read.table
    wanted = differing(theirs, blocks, table)
    good = intact(read, wanted, packed)
    if not salvage and (bad := [n for n in wanted if n not in good]):
        kind = PackLostError if len(packed_among(table, bad)) == len(bad) else CorruptError
        raise kind(f"object {format_oid(stat.name)}: {len(bad)} bad blocks", bad)
    named = {n: entries[n] for n in wanted if n not in good}
    return _with(stat, good, named)


def doubts(read: Contents, agreed: bytes) -> Doubts | None:
    """Return the blocks of a whole object that do not fit its table, or a majority's."""
    stat, found = read.table.stat, digests(read)
    table = _ALL.unpack(agreed) if agreed else read.table.checksums
    wrong = {n for n in BLOCKS if found[n] == UNKNOWN_SUM or table[n] != found[n]}
    if not wrong:
        return None
    flushed = _ALL.pack(*[(table[n] or UNKNOWN_SUM) if n in wrong else 0 for n in BLOCKS])
    zeros = frozenset(n for n in wrong if not table[n])
    return Doubts(stat.version, stat.lineage, flushed, _ALL.pack(*table), zeros)


def vouch(read: Contents, asked: Doubts, packed: PackedBlocks) -> Difference:
    """Return the doubted blocks that this copy can vouch for, and the checksums of the rest."""
    stat = read.table.stat
    wanted = _ALL.unpack(asked.flushed)
    # The asker may have lost the checksums too. Those of the same version stand in for them.
    is_same = (stat.version, stat.lineage) == (asked.version, asked.lineage)
    good, others = {}, {}
    for n, (data, found) in intact(read, sorted(asked.blocks), packed).items():
        if is_same or found == wanted[n]:
            good[n] = data, found
        elif found:
            others[n] = found
    return _with(stat, good, others)


def _with(stat: Stat, sent: dict[int, tuple[Buffer, int]], named: dict[int, int]) -> Difference:
    zeros = [n for n, (_, found) in sent.items() if not found]
    blocks = [data for data, found in sent.values() if found]
    return Difference(stat.version, stat.lineage, list(sent), zeros, named, blocks)
