"""Comparing this node's copy of an object with its own table, and with other copies.

Functions that need the data of packed blocks raise PacksNeededError, so callers run them through
`PackAccess.read`.

Always holds: data that does not fit its slot is never passed on, nor is its checksum (S6).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from operator import ne

from sheepfs.core.errors import (
    CorruptError,
    ObjectNotFoundError,
)
from sheepfs.core.geometry import (
    BLOCKS_PER_OBJECT,
    format_oid,
)
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import is_tagged, withholds
from storaged.store.doubts import Ballot, Doubts
from storaged.store.entry import Place
from storaged.store.format import (
    EMPTY_TABLE,
    SUMS,
    UNKNOWN_SUM,
    ZERO_BLOCK,
    block_sum,
)
from storaged.store.packed import PackedBlocks, PackLostError
from storaged.store.patch import Difference
from storaged.store.rows import LOST_SLOT, Contents, Table
from storaged.store.store import Store
from storaged.store.tables import BLOCKS, packed_among, sums_of

_ALL = SUMS[BLOCKS_PER_OBJECT]


async def digests(
    store: Store, oid: int, trusted: Mapping[int, Place] | None = None, *, verify: bool = True
) -> bytes:
    """Return the checksums of what the drive really has; zeros for an absent object.

    With a peer's packed blocks as `trusted`, a block in any other pack counts as unreadable.
    Without `verify`, no data is read, so a bad block has the checksum that it should have.
    """
    try:
        read = await store.contents(oid, lambda _: BLOCKS if verify else ())
    except ObjectNotFoundError:
        return EMPTY_TABLE
    sums = _real_sums(read) if verify else _indexed_sums(read.table)
    if trusted is not None:
        for n, pack in packed_among(read.table, compress(BLOCKS, sums)).items():
            is_same = n in trusted and trusted[n].base == pack
            sums[n] = trusted[n].checksum if is_same else UNKNOWN_SUM
    return _ALL.pack(*sums)


async def difference(
    store: Store, name: int, other: bytes, blocks: range = BLOCKS, salvage: bool = False
) -> Difference:
    """Return what a copy with the digests `other` lacks.

    A damaged block raises CorruptError. With `salvage`, the result names it instead.
    """
    differing = partial(_differing, _ALL.unpack(other), blocks)
    if extract := await store.extract(name, differing):
        return Difference.of(extract)
    read = await store.contents(name, differing)
    stat, _, entries, _ = table = read.table
    wanted = differing(table)
    good = _intact(read, wanted, store.packed)
    if not salvage and (bad := [n for n in wanted if n not in good]):
        problem = f"object {format_oid(name)}: {len(bad)} bad blocks"
        if len(packed_among(table, bad)) == len(bad):
            raise PackLostError(problem, bad)
        store.set_damaged(name, True)
        raise CorruptError(problem, bad)
    named = {n: entries[n] for n in wanted if n not in good}
    return _with(stat.version, stat.lineage, good, named)


async def ballot(store: Store, oid: int) -> Ballot | None:
    """Return what this copy says that it holds; None if it is absent or has lost checksums."""
    try:
        table = await store.table(oid)
    except (ObjectNotFoundError, CorruptError):
        return None
    if UNKNOWN_SUM in table.checksums:
        return None
    blocks = BLOCKS_PER_OBJECT - table.checksums.count(0)
    return Ballot(table.stat.version, table.stat.lineage, sums_of(table), blocks)


async def doubts(store: Store, oid: int, agreed: bytes) -> Doubts | None:
    """Return the blocks of a whole object that do not fit its table, or a majority's."""
    read = await store.contents(oid, lambda _: BLOCKS)
    stat, found = read.table.stat, _real_sums(read)
    table = _ALL.unpack(agreed) if agreed else read.table.checksums
    wrong = {n for n in BLOCKS if found[n] == UNKNOWN_SUM or table[n] != found[n]}
    if not wrong:
        return None
    flushed = _ALL.pack(*[(table[n] or UNKNOWN_SUM) if n in wrong else 0 for n in BLOCKS])
    zeros = frozenset(n for n in wrong if not table[n])
    return Doubts(stat.version, stat.lineage, flushed, _ALL.pack(*table), zeros)


async def vouch(store: Store, oid: int, asked: Doubts) -> Difference:
    """Return the doubted blocks that this node can vouch for, and the checksums of the rest."""
    wanted = _ALL.unpack(asked.flushed)
    sought = {n: wanted[n] for n in asked.blocks}
    try:
        read = await store.contents(oid, lambda _: sought)
    except (ObjectNotFoundError, CorruptError):
        if aside := await _in_quarantine(store, oid, sought):
            return _with(0, 0, aside, {})
        raise
    stat = read.table.stat
    # The asker may have lost the checksums too. Those of the same version stand in for them.
    is_same = (stat.version, stat.lineage) == (asked.version, asked.lineage)
    intact = _intact(read, sorted(sought), store.packed)
    good = {n: block for n, block in intact.items() if is_same or block[1] == sought[n]}
    good |= await _in_quarantine(store, oid, {n: sought[n] for n in sought if n not in good})
    others = {n: found for n, (_, found) in intact.items() if found and n not in good}
    return _with(stat.version, stat.lineage, good, others)


async def _in_quarantine(
    store: Store, oid: int, sought: Mapping[int, int]
) -> dict[int, tuple[Buffer, int]]:
    """Return the blocks with the `sought` checksums that an object's copies in quarantine store.

    A former member puts its copy there if a member's is damaged, so it may be the only good one.
    Copies of other objects, such as a clone's, do not count: a guest can craft a block with any
    checksum, and would then get its own bytes into the template.
    """
    good: dict[int, tuple[Buffer, int]] = {}

    def still_sought(table: Table) -> list[int]:
        return [n for n in sorted(sought) if n not in good and table.checksums[n] == sought[n]]

    for name in await store.names_in_quarantine(oid) if sought else ():
        with suppress(ObjectNotFoundError, CorruptError):  # It has expired, or lost its table.
            read = await store.contents(name, still_sought)
            good |= {n: (read.data[n], real) for n, real in read.found.items() if real == sought[n]}
    return good


async def tagged(store: Store, oid: int) -> dict[int, int]:
    """Return the real checksums of the blocks that an earlier release has made unreadable."""

    def with_tags(table: Table) -> list[int]:
        return list(compress(BLOCKS, map(is_tagged, table.checksums)))

    read = await store.contents(oid, with_tags)
    found = _as_found(read, with_tags(read.table), store.packed)
    return {n: real for n, (_, real) in found.items() if withholds(read.table.checksums[n], real)}


def _as_found(
    read: Contents, blocks: Collection[int], packed: PackedBlocks
) -> dict[int, tuple[Buffer, int]]:
    """Return data and real checksum of some blocks, holes too, whether they are good or not."""
    lent, found = packed.blocks(packed_among(read.table, blocks)), {}
    for n in blocks:
        data = lent.get(n) or read.data.get(n, ZERO_BLOCK)
        found[n] = data, block_sum(data) if n in lent else read.found.get(n, 0)
    return found


def _intact(
    read: Contents, blocks: Collection[int], packed: PackedBlocks
) -> dict[int, tuple[Buffer, int]]:
    """Like `_as_found`, for only the good ones."""
    entries = read.table.checksums
    return {n: each for n, each in _as_found(read, blocks, packed).items() if each[1] == entries[n]}


def _differing(theirs: Sequence[int], blocks: range, table: Table) -> list[int]:
    """Return the blocks whose entries are not those of another copy, or are lost.

    A lost one equals nothing: `UNKNOWN_SUM` is also how that copy asks for a block.
    """
    _, addresses, entries, sources = table
    if not any(theirs):  # That copy has nothing, as in a rebuild.
        return list(compress(blocks, entries[blocks.start :]))
    if UNKNOWN_SUM not in entries:
        return list(compress(blocks, map(ne, entries[blocks.start :], theirs[blocks.start :])))
    return [
        n
        for n in blocks
        if entries[n] != theirs[n]
        or (entries[n] == UNKNOWN_SUM and (addresses[n], entries[n], sources[n]) == LOST_SLOT)
    ]


def _real_sums(read: Contents) -> list[int]:
    """Return the real checksums of a whole object; `UNKNOWN_SUM` for what is damaged."""
    sums = list(read.table.checksums)
    packs = packed_among(read.table, BLOCKS)
    for n in compress(BLOCKS, read.table.checksums):
        if n not in packs and read.found.get(n, 0) != sums[n]:
            sums[n] = UNKNOWN_SUM
    return sums


def _indexed_sums(table: Table) -> list[int]:
    """Like `_real_sums`, but find only the damage that the index shows: blocks without data."""
    sums = list(table.checksums)
    unstored = {n for n in compress(BLOCKS, sums) if not table.addresses[n]}
    for n in unstored.difference(packed_among(table, unstored)):
        sums[n] = UNKNOWN_SUM
    return sums


def _with(
    version: int, lineage: int, sent: Mapping[int, tuple[Buffer, int]], named: dict[int, int]
) -> Difference:
    differs = sorted(sent)
    zeros = [n for n in differs if not sent[n][1]]
    blocks = [sent[n][0] for n in differs if sent[n][1]]
    return Difference(version, lineage, differs, zeros, named, blocks)
