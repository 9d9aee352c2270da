"""Applying a resync's patch to the segment store.

Always holds: blocks, version and lineage change in one row, so no crash leaves half a patch.
"""

from __future__ import annotations

from sheepfs.core.errors import (
    RetryableError,
)
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    format_oid,
)
from sheepfs.core.withheld import WITHHELD_HOLE, is_intact, withholds
from storaged.engine.objects import SegmentObjects
from storaged.segments import rows
from storaged.segments.rows import Block, Stat, Table
from storaged.store.format import (
    SUMS,
    UNKNOWN_SUM,
    block_sum,
)
from storaged.store.patch import Patch

_NOTHING = (0,) * BLOCKS_PER_OBJECT


def apply_patch(store: SegmentObjects, oid: int, patch: Patch, floor: int) -> None:
    """Change or create an object. Raises NotReadyError, NoSpaceError, DiskError."""
    absent = Table(Stat(oid, 0, 0, 0, 0, ()), _NOTHING, _NOTHING, _NOTHING)
    stat, addresses, checksums, _ = table = store.table(oid) if store.has(oid) else absent
    blocks = _blocks(table, patch)
    borrow = max(0, -floor) / max(1, store.directory.space.reserve_bytes)
    change = store.segments.now.change
    if (stat.version, stat.lineage) == (patch.version, patch.lineage):
        mended = {n: b.data for n, b in blocks.items() if b.data and b.checksum == checksums[n]}
        if mended := {n: data for n, data in mended.items() if addresses[n]}:
            change(rows.Repair(oid, stat.version, mended), borrow)  # For its heirs too (I18).
            blocks = {n: block for n, block in blocks.items() if n not in mended}
    growth = sum(bool(b.data) - bool(addresses[n]) for n, b in blocks.items() if not b.holder)
    if growth > 0:
        store.check_room(growth * BLOCK_SIZE, floor)
    stamps = stat.version, stat.lineage, patch.version, patch.lineage
    change(rows.Patch(oid, *stamps, blocks), borrow)
    store.good(oid).damaged = patch.damaged


def _blocks(table: Table, patch: Patch) -> dict[int, Block]:
    blocks, content, oid = {}, patch.content(), table.stat.name
    for n, entry in enumerate(SUMS[BLOCKS_PER_OBJECT].unpack(patch.table)):
        old = table.checksums[n]
        if n in content:
            data = content[n]
            # A later piece may have called it damaged.
            is_void = data and patch.damaged and not is_intact(entry, block_sum(data))
            blocks[n] = Block(None if is_void else data, entry)
        elif entry == old:
            continue
        elif entry and old and (withholds(entry, old) or withholds(old, entry)):
            blocks[n] = Block(checksum=entry, holder=oid)
        elif patch.damaged or entry in (0, WITHHELD_HOLE, UNKNOWN_SUM):
            blocks[n] = Block(checksum=entry)
        else:
            raise RetryableError(f"object {format_oid(oid)} has changed since it was compared")
    return blocks
