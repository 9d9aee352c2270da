"""Where blocks lie, straight from the bytes of their records: reads need nothing else of them.

Always holds: these agree with `Record.slot` and `Record.table`, and never wait (S9).
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping, Sequence
from itertools import pairwise

from sheepfs.core.errors import ObjectNotFoundError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, format_oid
from sheepfs.core.segment_view import PLACED_SIZE, positions_in
from sheepfs.core.segment_view import SLOT as REFERENCE
from storaged.store.rows import SHELF, Slot
from storaged.store.segments.cache import ColdError
from storaged.store.segments.keys import KEY, RECORD
from storaged.store.segments.record import EMPTY_PAGE, FIRST_PAGE, HEAD, LOST_PAGE, PAGE_SLOTS, SLOT
from storaged.store.segments.state import State

_SIZE = SLOT.size


def slots_in(value: bytes) -> bytes:
    """Return the `PLACED_SLOT`s of a record."""
    return value[HEAD.size + sum(HEAD.unpack_from(value)[-4:]) :]


def blocks(state: State, wanted: Mapping[int, tuple[int, int]]) -> dict[int, Slot]:
    """Return the slot for each (oid, offset), unless that fails or needs the drive."""
    found: dict[int, Slot] = {}
    cache, get = state.cache, state.index.get
    for row, (oid, offset) in wanted.items():
        try:
            if not (value := get(KEY.pack(RECORD, 0, 0, oid))):
                continue
            slots, block = slots_in(value), offset // BLOCK_SIZE
            has = positions_in(len(slots)).unpack(slots)
            if block in has:
                found[row] = SLOT.unpack_from(slots, has.index(block) * PLACED_SIZE + 2)
            elif (position := FIRST_PAGE + block // PAGE_SLOTS) in has:
                reference = REFERENCE.unpack_from(slots, has.index(position) * PLACED_SIZE + 2)
                page = cache.pages.get(reference) or cache.get(reference) or LOST_PAGE
                found[row] = SLOT.unpack_from(page, block % PAGE_SLOTS * _SIZE)
            else:
                found[row] = 0, 0, 0
        except (ColdError, SheepError):
            pass
    return found


def run(state: State, name: int, start: int, end: int) -> bytearray:
    """Return the `SLOT`s of the blocks [start, end). Raises as `State.record` does."""
    if not (value := state.index.get(KEY.pack(RECORD, 0, *divmod(name, SHELF)))):
        raise ObjectNotFoundError(f"object {format_oid(name)} is not here")
    slots, table = slots_in(value), bytearray()
    has = positions_in(len(slots)).unpack(slots)
    own = list(filter(range(start, end).__contains__, has))
    for first in range(start - start % PAGE_SLOTS, end, PAGE_SLOTS):
        page, position = EMPTY_PAGE, FIRST_PAGE + first // PAGE_SLOTS
        if position in has and len(own) < end - start:
            reference = REFERENCE.unpack_from(slots, has.index(position) * PLACED_SIZE + 2)
            page = state.cache.get(reference) or LOST_PAGE
        table += page[max(start - first, 0) * _SIZE : min(end - first, PAGE_SLOTS) * _SIZE]
    for block in own:
        at, to = has.index(block) * PLACED_SIZE + 2, (block - start) * _SIZE
        table[to : to + _SIZE] = slots[at : at + _SIZE]
    return table


def breaks_in(state: State, name: int, offset: int, length: int) -> int:
    """Return the `breaks` of a valid range of bytes; 0 if that fails or needs the drive."""
    try:
        slots = run(state, name, offset // BLOCK_SIZE, -(-(offset + length) // BLOCK_SIZE))
    except (ColdError, SheepError):
        return 0
    return breaks(array("Q", slots)[::3])


def is_one_run(addresses: Sequence[int]) -> bool:
    """Return whether all blocks are stored, each behind its predecessor."""
    first, count = addresses[0] if addresses else 0, len(addresses)
    if not first or addresses[-1] != first + count - 1:
        return False
    return list(addresses) == list(range(first, first + count))


def breaks(addresses: Sequence[int]) -> int:
    """Count the stored blocks that do not lie behind a stored predecessor: each costs a read."""
    if is_one_run(addresses):
        return 0
    return len([1 for last, this in pairwise(addresses) if this != last + 1 and last and this])
