"""Applying a resync's patch to the store, and moving blocks to relatives and packs.

Always holds:
- Blocks, version and lineage change in one row, so no crash leaves half a patch.
- A block is shared, or rewritten for all that share it, only on the word of its origin. What a
  client wrote to one object reaches no other, whatever its checksum.
- A relative's block is read before it stands in for data, and is repaired if it is bad.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

from sheepfs.core.errors import ObjectNotFoundError, RetryableError, StaleObjectError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, format_oid, is_map_object, layer_of
from sheepfs.core.runs import bits_of
from sheepfs.core.stripes import is_pack
from sheepfs.core.withheld import WITHHELD_HOLE, is_intact, withholds
from sheepfs.turns import Turn
from storaged.store import huge_pages, rows
from storaged.store.format import SUMS, UNKNOWN_SUM, block_sum
from storaged.store.patch import Patch
from storaged.store.rows import NOT_PACKED, Block, Contents, Packed, Slot, Stat, Table
from storaged.store.store import Store
from storaged.store.waiting import when_ready

Blocks: TypeAlias = dict[int, Block]
Floor: TypeAlias = Callable[[], int]
"""Returns what `SpaceGuard.check` takes, in the step in which the row is made; or raises."""
_NOTHING = (0,) * BLOCKS_PER_OBJECT
_LARGE_BLOCKS = 64


async def apply_patch(store: Store, oid: int, patch: Patch, floor: Floor) -> None:
    """Change or create a held object. Raises RetryableError, NoSpaceError, DiskError."""
    absent = Table(Stat(oid, 0, 0, 0, 0, ()), _NOTHING, _NOTHING, _NOTHING)
    table = await when_ready(lambda: store.table_now(oid) if store.has(oid) else absent)
    if table is absent and _is_one_write(oid, patch) and await _create(store, oid, patch, floor):
        return
    turn = Turn()
    blocks, packed, unsent = _blocks(table, patch)
    await turn.give_way()
    if mended := {n: b.data for n, b in blocks.items() if b.data and _is_repair(table, n, b)}:
        await _change(store, rows.Repair(oid, table.stat.version, mended), floor)
        blocks = {n: block for n, block in blocks.items() if n not in mended}
    with store.keep_addresses():
        shared, like = await from_relatives(store, oid, blocks, floor, packed)
        if not patch.damaged and unsent.difference(shared):
            raise _changed(oid)
        stamps = table.stat.version, table.stat.lineage, patch.version, patch.lineage
        await put(store, rows.Patch(oid, *stamps, blocks | shared, like=like, packed=packed), floor)
    store.set_damaged(oid, patch.damaged)


def _is_one_write(oid: int, patch: Patch) -> bool:
    """Return whether a new object is just what a client's large write would have made.

    It may have holes, because the store makes a hole of each block of zeros.
    """
    sums, sent = SUMS[BLOCKS_PER_OBJECT].unpack(patch.table), patch.differs
    return (
        not (patch.lineage or patch.damaged)
        and len(sent) == BLOCKS_PER_OBJECT - sums.count(0) >= _LARGE_BLOCKS
        and {0, layer_of(oid)}.issuperset(patch.origins)
        and all(data for _, _, data in patch.steps)
    )


async def _create(store: Store, oid: int, patch: Patch, floor: Floor) -> bool:
    """Write an object by the clients' fast path: a `Patch` row stops the loop far longer.

    Returns False if relatives have some of its blocks, which it must share (I18).
    """
    sums, layer = SUMS[BLOCKS_PER_OBJECT].unpack(patch.table), layer_of(oid)
    with store.keep_addresses():
        found = await store.relatives(oid, {n: (layer, s) for n, s in enumerate(sums) if s})
    if found.held:
        return False
    first = min(start for start, _, _ in patch.steps)
    data = await _joined(patch, first)
    row = rows.Write(oid, first * BLOCK_SIZE, data, 0, patch.version, rows.NOTHING)
    await _change(store, row, floor, len(patch.differs))
    return True


async def _joined(patch: Patch, first: int) -> memoryview:
    """Return the data of a patch from block `first` on, with zeros for its holes."""
    if len(patch.steps) == 1 and (whole := patch.steps[0][2]):
        return whole
    size = (max(end for _, end, _ in patch.steps) - first) * BLOCK_SIZE
    data, filled, turn = huge_pages.buffer(size), 0, Turn()
    for start, end, piece in patch.steps:
        low, high = (start - first) * BLOCK_SIZE, (end - first) * BLOCK_SIZE
        if filled < low:
            data[filled:low] = bytes(low - filled)
        data[low:high] = piece or b""
        filled = max(filled, high)  # Later pulls fill holes and replace blocks.
        await turn.give_way()
    return data


async def put(store: Store, row: rows.Patch, floor: Floor) -> None:
    """Have a row for a held object accepted, if what it adds leaves the floor alone."""
    grows = sum(bool(block.data) for block in row.blocks.values())
    if grows and (has := (await store.holdings([row.name])).get(row.name)):
        replaced = bits_of([n for n, block in row.blocks.items() if block.holder != row.name])
        grows -= ((replaced | row.packed.blocks) & has.private).bit_count()
    await _change(store, row, floor, grows)


async def _change(store: Store, row: rows.Row, floor: Floor, grows: int = 0) -> None:
    def attempt() -> None:
        least = floor()
        if grows > 0:
            store.check_room(grows * BLOCK_SIZE, least)
        store.change(row, least)

    try:
        await when_ready(attempt)
    except (ObjectNotFoundError, StaleObjectError) as error:  # It may be about a relative.
        raise _changed(row.name) from error


async def read_held(store: Store, holder: int, slots: Mapping[int, Slot]) -> Contents:
    """Read what `relatives` has found. Raises RetryableError if it is no longer there."""
    try:
        read = await store.contents(holder, lambda _: slots)
    except ObjectNotFoundError as error:
        raise _changed(holder) from error
    _, addresses, checksums, sources = read.table
    if any((addresses[n], checksums[n], sources[n]) != slot for n, slot in slots.items()):
        raise _changed(holder)
    return read


async def from_relatives(
    store: Store, oid: int, blocks: Blocks, floor: Floor = int, packed: Packed = NOT_PACKED
) -> tuple[Blocks, tuple[int, ...]]:
    """Return the blocks that relatives have from the same source, as shared ones; and `like`.

    `like` also has relatives that name the packs of the `packed` blocks.
    """
    sought = {n: (b.source, b.checksum) for n, b in blocks.items() if b.source and b.checksum}
    # Relatives are found by the pack's name, so one block of each pack is enough.
    sought |= {mask.bit_length() - 1: (pack, 0) for pack, mask in packed.masks.items()}
    if not sought:
        return {}, ()
    held, like = await store.relatives(oid, sought)
    shared: Blocks = {}
    for holder, slots in held.items():
        shared |= {n: Block(None, sought[n][1], 0, holder, slot) for n, slot in slots.items()}
        if sent := {n: bytes(data) for n in slots if (data := blocks[n].data)}:
            read = await read_held(store, holder, {n: slots[n] for n in sent})
            bad = {n: sent[n] for n in sent if not is_intact(slots[n][1], read.found[n])}
            if bad:
                await _change(store, rows.Repair(holder, read.table.stat.version, bad), floor)
            for n in (n for n in sent if n not in bad and read.data[n] != sent[n]):
                del shared[n]
    return shared, like


def _is_repair(table: Table, n: int, block: Block) -> bool:
    """Return whether data is that of a stored block: one of its own, or inherited by both."""
    oid, layer = table.stat.name, layer_of(table.stat.name)
    is_same = table.sources[n] == layer or block.source not in (0, layer) or is_map_object(oid)
    return is_same and bool(table.addresses[n]) and block.checksum == table.checksums[n]


def _blocks(table: Table, patch: Patch) -> tuple[Blocks, Packed, set[int]]:
    """Return a row's `blocks` and `packed`, and the blocks whose data only a relative can have."""
    blocks, unsent, content, oid = {}, set(), patch.content(), table.stat.name
    masks: dict[int, int] = {}
    origins: Sequence[int] = patch.origins or _NOTHING
    packs = set(filter(is_pack, set(origins)))
    for n, entry in enumerate(sums := SUMS[BLOCKS_PER_OBJECT].unpack(patch.table)):
        old = table.checksums[n]
        if n in content:
            data = content[n]
            # A later piece may have called it damaged.
            is_void = data and patch.damaged and not is_intact(entry, block_sum(data))
            blocks[n] = Block(None if is_void else data, entry, origins[n])
        elif entry == old:
            continue
        elif entry and old and (withholds(entry, old) or withholds(old, entry)):
            blocks[n] = Block(checksum=entry, holder=oid)
        elif entry in (0, WITHHELD_HOLE, UNKNOWN_SUM):
            blocks[n] = Block(checksum=entry)
        elif origins[n] in packs:
            masks[origins[n]] = masks.get(origins[n], 0) | 1 << n
        else:
            blocks[n] = Block(None, entry, origins[n])
            unsent.add(n)
    return blocks, Packed(masks, sums), unsent


def _changed(oid: int) -> RetryableError:
    return RetryableError(f"object {format_oid(oid)} or a relative changed since it was compared")
