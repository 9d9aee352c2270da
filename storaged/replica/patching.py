"""Applying a resync's patch to the store, and moving blocks to relatives and packs.

Always holds:
- Blocks, version and lineage change in one row, so no crash leaves half a patch.
- A block is shared, or rewritten for all that share it, only on the word of its origin. What a
  client wrote to one object reaches no other, whatever its checksum.
- A vague origin is no such word: its block is shared only if the bytes are equal, and never
  rewritten for others.
- A relative's block is read before it stands in for data. A bad one is repaired if that data is
  at hand, and otherwise not shared. Only recovery may skip that read (recovery/index_trust.py).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import compress
from typing import TypeAlias

from sheepfs.core.errors import ObjectNotFoundError, RetryableError, StaleObjectError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, format_oid, is_map_object, layer_of
from sheepfs.core.runs import bit_ranges, bits_equal, bits_of, bits_where
from sheepfs.core.stripes import is_pack
from sheepfs.core.withheld import WITHHELD_HOLE, is_intact, withholds
from sheepfs.runtime.turns import Turn
from storaged.store import rows
from storaged.store.entry import is_vague
from storaged.store.format import SUMS, UNKNOWN_SUM, block_sum
from storaged.store.patch import Patch
from storaged.store.rows import NOT_PACKED, Block, Contents, Packed, Slot, Stat, Table
from storaged.store.store import Store
from storaged.store.waiting import when_ready

Blocks: TypeAlias = dict[int, Block]
Floor: TypeAlias = Callable[[], int]
"""Returns what `SpaceGuard.check` takes, in the step in which the row is made; or raises."""
_ALL_BLOCKS = (1 << BLOCKS_PER_OBJECT) - 1
_NOTHING = (0,) * BLOCKS_PER_OBJECT
_LARGE_BLOCKS = 64


async def apply_patch(store: Store, oid: int, patch: Patch, floor: Floor) -> None:
    """Change or create a held object. Raises RetryableError, NoSpaceError, DiskError."""
    absent = Table(Stat(oid, 0, 0, 0, 0, ()), _NOTHING, _NOTHING, _NOTHING)
    table = await when_ready(lambda: store.table_now(oid) if store.has(oid) else absent)
    if table is absent and await _create(store, oid, patch, floor):
        store.set_damaged(oid, False)
        return
    turn = Turn()
    blocks, packed, unsent = _blocks(table, patch)
    await turn.give_way()
    if mended := {n: b.data for n, b in blocks.items() if b.data and _is_repair(table, n, b)}:
        await _change(store, rows.Repair(oid, table.stat.version, mended), floor)
        blocks = {n: block for n, block in blocks.items() if n not in mended}
    # A block that is damaged at the source comes without bytes to compare.
    provable = {n: b for n, b in blocks.items() if b.data or not is_vague(oid, b.source)}
    with store.keep_addresses():
        shared, like = await from_relatives(store, oid, provable, floor, packed)
        if not patch.damaged and unsent.difference(shared):
            raise _changed(oid)
        stamps = table.stat.version, table.stat.lineage, patch.version, patch.lineage
        await put(store, rows.Patch(oid, *stamps, blocks | shared, like=like, packed=packed), floor)
    store.set_damaged(oid, patch.damaged)


async def _create(store: Store, oid: int, patch: Patch, floor: Floor) -> bool:
    """Store a new copy by runs of blocks: a row with a `Block` for each stops the loop far longer.

    Returns False, and changes nothing, if single blocks have to be judged: some are damaged, or
    the relatives do not have exactly those that are neither sent nor packed.
    """
    sums, layer = SUMS[BLOCKS_PER_OBJECT].unpack(patch.table), layer_of(oid)
    if patch.damaged or UNKNOWN_SUM in sums or WITHHELD_HOLE in sums:
        return False
    origins = patch.origins or (layer,) * BLOCKS_PER_OBJECT
    if 0 in (names := set(origins)):  # The origin of some block is unknown.
        return False
    written, runs = _final_runs(patch)
    unsent = _ALL_BLOCKS & ~(written | bits_equal(sums, 0))
    if packs := set(filter(is_pack, names)):
        unsent &= ~bits_where(map(packs.__contains__, origins))
    sought = dict(compress(enumerate(zip(origins, sums, strict=True)), sums))
    with store.keep_addresses():
        held, like = await store.relatives(oid, sought)
        fitting = [n for slots in held.values() for n, slot in slots.items() if slot[1] == sums[n]]
        has_other_checksums = len(fitting) < sum(map(len, held.values()))
        if has_other_checksums or bits_of(fitting) != unsent:
            return False
        whole = rows.Whole(sums, origins, runs, held)
        row: rows.Row
        is_one_run = len(runs) == 1 and whole.data_blocks >= _LARGE_BLOCKS
        if is_one_run and names == {layer} and not (held or patch.lineage):
            # This is what a client's write makes, whose kernel copies and hashes in one pass.
            ((first, data),) = runs
            row = rows.Write(oid, first * BLOCK_SIZE, data, 0, patch.version, rows.NOTHING)
        else:
            row = rows.Patch(oid, 0, 0, patch.version, patch.lineage, {}, like=like, whole=whole)
        await _change(store, row, floor, whole.data_blocks)
    return True


def _final_runs(patch: Patch) -> tuple[int, list[tuple[int, memoryview]]]:
    """Return a bit for each block that a patch writes, and the data that no later step replaces."""
    written, runs = 0, {}
    for first, end, data in reversed(patch.steps):
        mask = (1 << end) - (1 << first)
        if data:
            for low, high in bit_ranges((mask & ~written) >> first):
                runs[first + low] = data[low * BLOCK_SIZE : high * BLOCK_SIZE]
        written |= mask
    return written, sorted(runs.items())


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
    if not rows.has_slots(read.table[1:], slots):
        raise _changed(holder)
    return read


async def intact_held(store: Store, holder: int, slots: Mapping[int, Slot]) -> dict[int, int]:
    """Like `read_held`, but return only the real checksum of each block that is intact."""

    def if_unchanged(table: Table) -> list[int]:
        return sorted(slots) if rows.has_slots(table[1:], slots) else []

    with suppress(ObjectNotFoundError):
        # Through the page cache, because the holder's other heirs will ask for the same blocks.
        if (good := await store.extract(holder, if_unchanged, cached=True)) and good.blocks:
            return {n: slot[1] for n, slot in slots.items()}
    read = await read_held(store, holder, slots)
    return {n: found for n, found in read.found.items() if is_intact(slots[n][1], found)}


async def only_intact(store: Store, shared: Blocks) -> Blocks:
    """Read blocks that `from_relatives` has found without their data, and drop the bad ones."""
    intact: Blocks = {}
    for holder in sorted({block.holder for block in shared.values()}):
        slots = {n: b.expected for n, b in shared.items() if b.expected and b.holder == holder}
        intact |= {n: shared[n] for n in await intact_held(store, holder, slots)}
    return intact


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
            mended = {n: data for n, data in bad.items() if not is_vague(oid, blocks[n].source)}
            if mended:
                await _change(store, rows.Repair(holder, read.table.stat.version, mended), floor)
            for n in sent.keys() - mended.keys():
                if n in bad or read.data[n] != sent[n]:
                    del shared[n]
    return shared, like


def _is_repair(table: Table, n: int, block: Block) -> bool:
    """Return whether data is that of a stored block: one of its own, or inherited by both."""
    oid, layer = table.stat.name, layer_of(table.stat.name)
    is_inherited = block.source not in (0, layer) and not is_vague(oid, block.source)
    is_same = table.sources[n] == layer or is_inherited or is_map_object(oid)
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
