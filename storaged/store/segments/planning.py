"""What each kind of row means: its checks, and the draft of its effects.

Always holds:
- A checksum is computed from data that a row brings, or is given by the row (S6).
- A partial block is completed from verified data, so the log has whole blocks only (S1).
- A draft has its own copy of each block: the row's buffer may be reused.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Mapping
from itertools import compress, repeat
from typing import Any

from sheepfs.core.errors import CorruptError, StaleObjectError, UsageError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    OBJECT_SIZE,
    format_oid,
    layer_of,
    place_of,
)
from sheepfs.core.runs import bit_ranges, bits_equal, bits_of, set_bits
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import is_intact
from storaged.store.format import UNKNOWN_SUM, block_sum
from storaged.store.rows import (
    LOST_SLOT,
    MOST_PACKS,
    NOTHING,
    SHELF,
    Block,
    CatchUp,
    Delete,
    Move,
    Packed,
    Patch,
    Repair,
    Whole,
    Write,
    has_slots,
)
from storaged.store.segments import new_copies, plain_writes, reading
from storaged.store.segments.draft import Draft
from storaged.store.segments.keys import KEY, RECORD, record_key
from storaged.store.segments.kin import share_pages
from storaged.store.segments.listing import stat_of
from storaged.store.segments.record import BLOCK_BITS, SLOT, Columns, Record
from storaged.store.segments.state import State


def _write(draft: Draft, row: Write) -> None:
    name, offset, data, prev, version, parent = row
    state = draft.state
    end = offset + (data if isinstance(data, int) else len(data))
    if not 0 <= offset <= end <= OBJECT_SIZE:
        raise UsageError(f"range {offset}+{end - offset} is not within an object")
    value = state.index.get(KEY.pack(RECORD, 0, *divmod(name, SHELF)))
    record = Record(name, value) if value else None
    if record and record.version >= version and (parent or record.version != prev):
        return
    draft.bases = (layer_of(parent),) if parent > 0 else ()
    if parent:
        record = _begin_anew(draft, row, record)
    elif not record or record.version != prev:
        raise _stale(name, record)
    if (offset | end) % BLOCK_SIZE and offset < end:
        data = _widened(state, record, offset, bytes(data))
    first, layer = offset // BLOCK_SIZE, layer_of(name)
    blocks: dict[int, tuple[bytes | None, int, int]] = {}
    if isinstance(data, int):
        blocks = dict.fromkeys(range(first, end // BLOCK_SIZE), (None, 0, 0))
    elif plain_writes.save_large(draft, record, version, first, data):
        return
    else:
        view = memoryview(data)
        for block, at in enumerate(range(0, len(view), BLOCK_SIZE), first):
            checksum = block_sum(new := view[at : at + BLOCK_SIZE].tobytes())
            blocks[block] = new if checksum else None, checksum, layer
    draft.store(record, blocks)
    if offset < end:
        record.inherited &= ~(-1 << first) | -1 << -(-end // BLOCK_SIZE)
    record.version, record.changed = version, int(state.clock())
    draft.save(record)


def _begin_anew(draft: Draft, row: Write, old: Record | None) -> Record:
    record = Record(row.name)
    if row.parent != NOTHING:
        _check_relative(row.name, row.parent)
        parent = _at_version(draft.state, row.parent, row.prev)
        draft.lend(parent, row.name)
        record.slots, record.packs = parent.slots, parent.packs
        record.inherited = (parent.inherited | parent.shared) & BLOCK_BITS
        if record.packs and row.name >= SHELF:  # It goes to quarantine: see `_move`.
            _name_packs(record, record.columns(draft.state.cache))
    if old:
        draft.drop_all(old)
    else:
        draft.add_name(row.name)
    return record


def _widened(state: State, record: Record, offset: int, data: bytes) -> bytes:
    """Complete data to whole blocks. Raises as a read of its edges does."""
    end = offset + len(data)
    edges = [at // BLOCK_SIZE for at in (offset, end) if at % BLOCK_SIZE]
    slots = {block: record.slot(state.cache, block) for block in edges}
    stored = {slot[0]: state.cache.get(slot[:2]) for slot in slots.values() if slot[0]}
    old = reading.checked(state, record.name, slots, stored)
    return old[: offset % BLOCK_SIZE] + data + old[len(old) - -end % BLOCK_SIZE :]


def _patch(draft: Draft, row: Patch) -> None:
    state = draft.state
    _check_numbers(row.blocks)
    found = _find(state, row.name)
    record = found or Record(row.name)
    if (record.version, record.lineage) != (row.prev, row.prev_lineage) or (found and row.whole):
        raise _stale(row.name, found)
    if not found:
        draft.add_name(row.name)
    table = _create(draft, record, row.whole) if row.whole else _replace(draft, record, row.blocks)
    _move_to_packs(draft, record, table, row.packed)
    _summarize(record, table)
    for name in row.like:
        if name != row.name and (other := _drafted(draft, name)):
            _check_relative(row.name, name)
            share_pages(draft, record, list(zip(*table, strict=True)), other)
    if row.changed is not None:
        record.changed = max(0, row.changed)
    elif record.version != row.version:
        record.changed = int(state.clock())
    record.version, record.lineage = row.version, row.lineage
    draft.save(record)


def _replace(draft: Draft, record: Record, new: Mapping[int, Block]) -> Columns:
    """Change some blocks of a record, and return all its slots."""
    layer = layer_of(record.name)
    own: dict[int, tuple[bytes | None, int, int]] = {}
    held: dict[int, dict[int, Block]] = {}
    for number, block in sorted(new.items()):
        if block.holder:
            held.setdefault(block.holder, {})[number] = block
        elif block.data is None:
            own[number] = None, block.checksum or 0, block.source or layer
        else:
            own[number] = *_checked(block.data, block.checksum, number), block.source or layer
    for holder, blocks in held.items():
        _share(draft, record, holder, blocks)
    draft.store(record, own)
    return record.columns(draft.state.cache)


def _create(draft: Draft, record: Record, whole: Whole) -> Columns:
    """Give an empty record all its blocks, and return its slots."""
    table = Columns([0] * BLOCKS_PER_OBJECT, list(whole.checksums), list(whole.sources))
    for start, end in bit_ranges(bits_equal(whole.checksums, 0)):
        table.sources[start:end] = [0] * (end - start)
    for name, slots in whole.held.items():
        _check_relative(record.name, name)
        holder, mask = draft.state.record(name), bits_of(slots)
        theirs = holder.columns(draft.state.cache)
        if not has_slots(theirs, slots):
            raise _stale(name, holder)
        for start, end in bit_ranges(mask):
            if table.checksums[start:end] != theirs.checksums[start:end]:
                raise _stale(name, holder)
            table.addresses[start:end] = theirs.addresses[start:end]
            table.sources[start:end] = theirs.sources[start:end]
        draft.lend(holder, record.name, mask)
    new_copies.store_data(draft, record, table, whole)
    # Holes need no slot.
    record.slots = dict(compress(enumerate(map(SLOT.pack, *table)), table.checksums))
    return table


def _move_to_packs(draft: Draft, record: Record, table: Columns, packed: Packed) -> None:
    """Give blocks a pack and a checksum, in the record and in its decoded `table`."""
    if (moved := packed.blocks) & ~BLOCK_BITS:
        raise UsageError("a block is not within an object")
    # This is `Draft.drop` for the private blocks, without a lookup for each.
    for start, end in bit_ranges(record.private & moved):
        draft.freed += filter(None, table.addresses[start:end])
    record.private &= ~moved
    draft.drop(record, set_bits(record.shared & moved))
    for pack, mask in packed.masks.items():
        for start, end in bit_ranges(mask):
            table.addresses[start:end] = [0] * (end - start)
            table.checksums[start:end] = checksums = packed.checksums[start:end]
            table.sources[start:end] = [pack] * (end - start)
            slots = map(SLOT.pack, repeat(0), checksums, repeat(pack))
            record.slots.update(zip(range(start, end), slots, strict=True))


def _name_packs(record: Record, table: Columns) -> None:
    packs = set(filter(is_pack, set(table.sources)))
    # A lost page may become readable again.
    if UNKNOWN_SUM in table.checksums and LOST_SLOT in zip(*table, strict=True):
        packs.update(stat_of(record).packs)
    if len(packs) > MOST_PACKS:
        raise UsageError(f"object {format_oid(record.name)} would name over {MOST_PACKS} packs")
    record.packs = struct.pack(f"<{len(packs)}Q", *sorted(packs))


def _summarize(record: Record, table: Columns) -> None:
    """Work out a record's `packs` and `inherited` anew."""
    _name_packs(record, table)
    filled = BLOCK_BITS & ~bits_equal(table.checksums, 0)
    written = bits_equal(table.sources, layer_of(record.name))
    record.inherited = filled & ~(written & (record.private | record.shared))


def _drafted(draft: Draft, name: int) -> Record | None:
    value = draft.puts.get(record_key(name))
    return Record(name, value) if value else _find(draft.state, name)


def _share(draft: Draft, record: Record, name: int, blocks: Mapping[int, Block]) -> None:
    """Give a record some slots of the record `name`."""
    cache, holder = draft.state.cache, record
    if name != record.name:
        _check_relative(record.name, name)
        holder = draft.state.record(name)
        draft.lend(holder, record.name, sum(1 << number for number in blocks))
    slots = {number: holder.slot(cache, number) for number in blocks}
    draft.drop(record, [n for n in blocks if record.slot(cache, n)[0] != slots[n][0]])
    for number, (address, checksum, source) in slots.items():
        wanted = blocks[number].checksum
        wanted = checksum if wanted is None else wanted
        if blocks[number].expected not in (None, slots[number]):
            raise _stale(name, holder)
        if not (is_intact(wanted, checksum) or is_intact(checksum, wanted)):
            raise _stale(name, holder)
        if address:
            source = blocks[number].source or source
        record.slots[number] = SLOT.pack(address, wanted, source)


def _catch_up(draft: Draft, row: CatchUp) -> None:
    _check_numbers(row.blocks)
    record = _start_of(draft, row)
    record.lineage = row.lineage
    numbers = sorted(row.blocks)
    if row.data_blocks >= draft.state.sizes.large:
        run = [row.blocks.get(n) or b"" for n in range(numbers[0], numbers[-1] + 1)]
        is_one_run = set(map(len, run)) == {BLOCK_SIZE}
        # The kernel for clients' large writes is far faster than the loop below.
        if is_one_run and plain_writes.save_large(
            draft, record, row.version, numbers[0], b"".join(run)
        ):
            return
    layer = layer_of(row.name)
    blocks: dict[int, tuple[bytes | None, int, int]] = {}
    for n in numbers:
        data = row.blocks[n]
        blocks[n] = (*_checked(data, None, n), layer) if data else (None, 0, 0)
    draft.store(record, blocks)
    record.inherited &= ~bits_of(numbers)
    if record.version != row.version:
        record.version, record.changed = row.version, int(draft.state.clock())
    draft.save(record)


def _start_of(draft: Draft, row: CatchUp) -> Record:
    """Return the record that a row's blocks are applied to."""
    if row.start != NOTHING:
        start = _at_version(draft.state, row.start, row.prev)
        if start.lineage != row.prev_lineage:
            raise _stale(row.start, start)
        if row.start == row.name:
            return start
    if found := _find(draft.state, row.name):
        raise _stale(row.name, found)
    return _begin_anew(draft, Write(row.name, 0, 0, row.prev, row.version, row.start), None)


def _repair(draft: Draft, row: Repair) -> None:
    _check_numbers(row.blocks)
    record = _at_version(draft.state, row.name, row.prev)
    homeless = {}
    for number, given in row.blocks.items():
        address, checksum, source = record.slot(draft.state.cache, number)
        data, _ = _checked(given, checksum, number)
        if data and address:
            draft.logged[address] = data
        elif data:
            homeless[number] = data, checksum, layer_of(row.name) if is_pack(source) else source
    draft.store(record, homeless)
    draft.save(record)


def _move(draft: Draft, row: Move) -> None:
    record = _at_version(draft.state, row.name, row.prev)
    if (row.to - row.name) % SHELF or _find(draft.state, row.to):
        raise UsageError(f"object {format_oid(row.name)} cannot move to {format_oid(row.to)}")
    if record.packs:  # No pass visits the quarantine, to drop those that it has overwritten.
        _name_packs(record, record.columns(draft.state.cache))
    draft.remove_name(row.name)
    draft.add_name(row.to)
    draft.borrowers = (row.to,)
    draft.puts[record_key(row.to)] = record.encode()


def _delete(draft: Draft, row: Delete) -> None:
    if record := _find(draft.state, row.name):
        if record.version > row.prev:
            raise _stale(row.name, record)
        draft.drop_all(record)
        draft.remove_name(row.name)
        draft.is_cleanup = True


PLANS: Mapping[type, Callable[[Draft, Any], None]] = {
    Write: _write,
    Patch: _patch,
    CatchUp: _catch_up,
    Repair: _repair,
    Move: _move,
    Delete: _delete,
}
"""Each fills a draft, or raises ColdError or the SheepError that refuses the row."""


def _find(state: State, name: int) -> Record | None:
    value = state.index.get(record_key(name))
    return Record(name, value) if value else None


def _at_version(state: State, name: int, version: int) -> Record:
    record = _find(state, name)
    if not record or record.version != version:
        raise _stale(name, record)
    return record


def _stale(name: int, record: Record | None) -> StaleObjectError:
    version = record.version if record else 0
    return StaleObjectError(f"object {format_oid(name)} has version {version}", version)


def _check_relative(name: int, other: int) -> None:
    if name == other or place_of(name) != place_of(other):
        raise UsageError(f"object {format_oid(name)} cannot inherit from {format_oid(other)}")


def _check_numbers(blocks: Collection[int]) -> None:
    if blocks and not 0 <= min(blocks) <= max(blocks) < BLOCKS_PER_OBJECT:
        raise UsageError("a block is not within an object")


def _checked(data: Buffer, entry: int | None, number: int) -> tuple[bytes | None, int]:
    """Return a copy of a block, or None for zeros, and its table entry."""
    if len(data) != BLOCK_SIZE:
        raise UsageError(f"block {number} has {len(data)} bytes")
    checksum = block_sum(data)
    if entry is not None and not is_intact(entry, checksum):
        raise CorruptError(f"the data for block {number} does not fit its checksum", [number])
    return bytes(memoryview(data)) if checksum else None, entry or checksum
