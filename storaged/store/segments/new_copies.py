"""Storing the data of a new copy of an object, by runs instead of block by block.

Always holds: the draft has its own copy of the data, which is checked against its checksums (S6).
"""

from __future__ import annotations

from sheepfs.core.checksums import BLOCK_SLICES
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, format_oid
from storaged.store.format import has_sums
from storaged.store.rows import Whole
from storaged.store.segments.draft import Draft
from storaged.store.segments.record import Columns, Record


def store_data(draft: Draft, record: Record, table: Columns, whole: Whole) -> None:
    """Give the data of a row new addresses, and enter those in `table`. Raises as `Draft` does."""
    if not (count := whole.data_blocks):
        return
    is_large = count >= draft.state.sizes.large
    addresses = draft.take_blocks(count, may_fill_gaps=not is_large)
    draft.staged = draft.state.staging.take(count * BLOCK_SIZE) if is_large else None
    data = draft.staged or memoryview(bytearray(count * BLOCK_SIZE))
    checksums: list[int] = []
    for first, run in whole.runs:
        done, length = len(checksums), len(run) // BLOCK_SIZE
        data[done * BLOCK_SIZE : (done + length) * BLOCK_SIZE] = run
        checksums += table.checksums[first : first + length]
        table.addresses[first : first + length] = addresses[done : done + length]
        record.private |= ~(-1 << length) << first
    if not has_sums(data, checksums):
        raise CorruptError(f"the data for {format_oid(record.name)} does not fit its checksums")
    blocks = map(data.__getitem__, BLOCK_SLICES)
    if is_large:
        draft.bypassing.update(zip(addresses, blocks, strict=False))
    else:
        draft.logged.update(zip(addresses, map(bytes, blocks), strict=False))
