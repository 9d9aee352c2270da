"""Finding a file's blocks, in the file itself, in packs, and in its staged bases. No I/O.

A file that others inherit from is first *staged*: its data moves to a hidden record, with the
checksums of what the drive returned. The base and its heirs then share those blocks (I18). Each
judges them by its own table, so a damaged header costs only one object.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import compress
from typing import TypeAlias

from sheepfs.core.geometry import BLOCKS_PER_OBJECT, layer_of
from sheepfs.core.stripes import is_pack
from storaged.legacy.headers import LOST_SUM
from storaged.legacy.old_directory import LOST, Meta
from storaged.store.format import UNKNOWN_SUM
from storaged.store.rows import Block, Patch, Table

Blocks: TypeAlias = dict[int, Block]
"""An object's blocks by number, without its holes."""
ALL_BLOCKS = range(BLOCKS_PER_OBJECT)
HOLE = Block(None, 0)
_UNSOUND = 1
"""In place of a staged block's source: the block is known to be damaged or stale."""


def staged_record(name: int, meta: Meta, own: Blocks) -> Patch:
    """Return the row that stages a file's `own` blocks.

    The record's lineage is 1 if the file has been through a crash. It may then have lost unflushed
    writes whose checksums an heir had already copied.
    """
    is_stale = meta.lacks_flushes and not meta.is_dirty
    blocks = dict(own)
    if meta.has_table and not meta.is_dirty:
        for n, block in own.items():
            if is_stale or block.checksum != meta.table[n]:
                blocks[n] = block._replace(source=_UNSOUND)
        for n, source in compress(enumerate(meta.sources or ()), meta.table):
            if not source:
                blocks.setdefault(n, LOST)
    has_crashed = bool(meta.is_dirty or meta.lineage) and not is_stale
    return Patch(name, 0, 0, 1, int(has_crashed), blocks, meta.changed)


def shared_block(holder: Table, n: int, source: int) -> Block:
    """Return a block that shares the data of another record."""
    slot = holder.addresses[n], holder.checksums[n], holder.sources[n]
    return Block(None, holder.checksums[n], source, holder.stat.name, slot)


def staged_blocks(staged: Table) -> Blocks:
    """Return all blocks of a staged record, to be shared."""
    layer = layer_of(staged.stat.name)
    return {n: shared_block(staged, n, layer) for n in compress(ALL_BLOCKS, staged.checksums)}


def locate(meta: Meta, own: Blocks, bases: Mapping[int, Table]) -> Blocks:
    """Return what the drive has for each block of a file. `bases`: staged records by layer.

    Each block fits the file's table, or could be the result of an interrupted write, or is `LOST`.
    """
    found = {}
    numbers = own.keys() | compress(ALL_BLOCKS, meta.table) if meta.has_table else ALL_BLOCKS
    for n in sorted(numbers):
        block = own.get(n, HOLE)
        if meta.sources is None:
            block = _search(meta.table[n], n, block, bases)
        elif source := meta.sources[n]:
            block = _inherited(meta, n, block, source, bases.get(source))
        # A guest may have written the very bytes with which the replay fills a lost block.
        is_lost_in_log = block.checksum == LOST_SUM != meta.table[n]
        if block.checksum:
            found[n] = LOST if block.checksum == UNKNOWN_SUM or is_lost_in_log else block
    return found


def _search(checksum: int, n: int, own: Block, bases: Mapping[int, Table]) -> Block:
    """Find a block of a file whose sources are lost, by its checksum."""
    if checksum in (0, own.checksum):
        return own
    for layer, base in bases.items():
        if base.checksums[n] == checksum:
            return shared_block(base, n, layer)
    return own if own.checksum else LOST


def _inherited(meta: Meta, n: int, own: Block, source: int, base: Table | None) -> Block:
    """Find a block that the header places in a base or in a pack."""
    checksum, may_be_torn = meta.table[n], meta.pending != 0 or not meta.has_table
    if not checksum and meta.has_table:
        return HOLE
    # An interrupted flush leaves the data in the file itself. So does a change of the base of a
    # file in quarantine.
    is_own = checksum != 0 and own.checksum == checksum
    if is_pack(source):
        return own if is_own and may_be_torn else Block(None, checksum or UNKNOWN_SUM, source)
    if base and checksum and base.checksums[n] == checksum:
        return shared_block(base, n, source)
    if is_own:
        return own
    if base and base.sources[n] != _UNSOUND:
        has_crashed = base.stat.lineage
        if has_crashed or (may_be_torn and base.checksums[n]):
            return shared_block(base, n, source)
    return LOST
