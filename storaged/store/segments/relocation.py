"""Which scattered blocks are worth moving together, and the row that moves them for a family.

One row covers the blocks of one page of slots, and replaces each copy of that page once. So what
was shared stays shared, and owners, versions and checksums stay as they are (S4, S6, I18).

Always holds:
- All that name a block move with it in the same row. What is retired stays for the sweeper, and
  what a lost page may name stays too.
- A move for a reader lessens the breaks of the whole family, so no other reader undoes it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import BLOCKS_PER_OBJECT, place_of
from storaged.store.segments import lookup
from storaged.store.segments.draft import Draft
from storaged.store.segments.files import extents
from storaged.store.segments.keys import family_range, name_in, record_key
from storaged.store.segments.record import (
    FIRST_PAGE,
    LOST_PAGE,
    PAGE_SLOTS,
    PAGES,
    PLACED_SLOT,
    SLOT,
    Record,
    spilled,
)
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Task

MOST_RELATIVES = 128
"""One step looks at them all (I16). In a larger family, only private blocks move."""
_BLOCKS_PER_BREAK = 8
"""At most so many are rewritten to save one read."""


class Relocation(NamedTuple):
    """Blocks of one of `PAGES`, by number, as they were read while the record had `value`."""

    name: int
    page: int
    value: bytes
    blocks: Mapping[int, bytes]
    vacates: bool = False


class Window:
    """The blocks of one page of an object, as of this step. Raises as `State.record` does.

    `chosen`: block -> address, of those to move; none unless that pays.
    If it `vacates`, they are those that compaction wants out of the way.
    """

    def __init__(self, state: State, name: int, page: int, vacates: bool = False) -> None:
        self._state, self._page = state, page
        self._blocks = _blocks(page)
        self.records: list[Record] = []
        self.chosen: dict[int, int] = {}
        own = _addresses(state, name, page)
        if not _is_candidate(state, own, vacates):
            return
        family = _family(state, name)
        self.records = [state.record(each) for each in family or [name]]
        tables = [_addresses(state, each.name, page) for each in self.records]
        owned = self._owned(tables, bool(family))
        if vacates:
            movable = [each for each in to_vacate(state, name, page).items() if each[1] in owned]
            self.chosen = dict(movable[: state.data.available // 2])
            return
        pool = state.data.pool
        # Half of the pool is left to clients.
        scattered = _scattered(own, owned, 2 * state.sizes.breaks)[: len(pool) // 2]
        moves = dict(zip(map(own.__getitem__, scattered), reversed(pool), strict=False))
        least = max(state.sizes.breaks, len(moves) // _BLOCKS_PER_BREAK)
        if _saved(own, moves) >= least and sum([_saved(each, moves) for each in tables]) >= least:
            self.chosen = {self._blocks[at]: own[at] for at in scattered}

    def _owned(self, tables: Sequence[list[int]], is_whole_family: bool) -> set[int]:
        """Return the addresses that `records` own; none if their pages cannot be replaced."""
        cache, owned, pages = self._state.cache, set(), set()
        for record, table in zip(self.records, tables, strict=True):
            if record.page(cache, self._page) is LOST_PAGE:
                return set()
            mask = record.private | (record.shared if is_whole_family else 0)
            owned.update([at for n, at in zip(self._blocks, table, strict=True) if mask >> n & 1])
            if address := record.slot(cache, self._page)[0]:
                pages.add(address)
                if mask >> self._page & 1:
                    owned.add(address)
        return owned - {0} if pages <= owned else set()


def to_vacate(state: State, name: int, page: int) -> dict[int, int]:
    """Return block -> address, for the blocks of a page that compaction wants out of the way."""
    addresses = zip(_blocks(page), _addresses(state, name, page), strict=True)
    return {block: at for block, at in addresses if at and state.data.is_vacating(at)}


def pages_to_vacate(state: State, record: Record) -> list[int]:
    """Return the pages in which a record may own blocks that compaction wants to move. Blocks.

    It reads past the store's cache, so that a walk does not evict the pages that clients use.
    """
    owned, found, stored = record.private | record.shared, set(), {}
    for position, slot in record.slots.items():
        address, checksum, _ = SLOT.unpack(slot)
        if position in PAGES:
            blocks = _blocks(position)
            if owned >> blocks.start & (1 << len(blocks)) - 1:
                stored[address] = position, checksum
        elif owned >> position & 1 and state.data.is_vacating(address):
            found.add(FIRST_PAGE + position // PAGE_SLOTS)
    state.files.prefetch(extents(at for at in stored if at not in state.cache.unwritten))
    for address, (position, checksum) in stored.items():
        page = state.cache.unwritten.get(address) or state.files.read(address, 1)
        # The move reads the second copy of a bad page.
        if xxh3_64_intdigest(page) != checksum or _names_vacating(state, page):
            found.add(position)
    return sorted(found)


def _names_vacating(state: State, page: bytes) -> bool:
    addresses = sorted(filter(None, memoryview(page).cast("Q")[: 3 * PAGE_SLOTS : 3].tolist()))
    if not addresses:
        return False
    low, high, span = addresses[0], addresses[-1], state.files.span
    if low // span == high // span and not state.data.is_vacating(low, high + 1 - low):
        return False
    return any(map(state.data.is_vacating, addresses))


def _is_candidate(state: State, addresses: list[int], vacates: bool) -> bool:
    if vacates:
        return any(map(state.data.is_vacating, filter(None, addresses)))
    return lookup.breaks(addresses) >= state.sizes.breaks


def survey(state: State, name: int, page: int, vacates: bool = False) -> Task[Window]:
    """Return a window. By itself, it would load its family's pages one by one."""
    cache = state.cache
    own = yield from cache.one(_addresses, state, name, page)
    if _is_candidate(state, own, vacates):
        family = yield from cache.one(_family, state, name)
        yield from cache.each(lambda each: state.record(each).page(cache, page), family)
    return (yield from cache.one(Window, state, name, page, vacates))


def plan(draft: Draft, row: Relocation) -> None:
    """Fill a draft, or leave it empty if anything that matters has changed since the read."""
    state = draft.state
    # Not just the slots: a guest can overwrite a block in place, and keep its checksum.
    if state.index.get(record_key(row.name)) != row.value:
        return
    window = Window(state, row.name, row.page, row.vacates)
    if row.vacates:  # The row lacks damaged blocks. The others move without them.
        window.chosen = {n: at for n, at in window.chosen.items() if n in row.blocks}
    if not window.chosen or not window.chosen.keys() <= row.blocks.keys():
        return
    addresses = draft.take_blocks(len(window.chosen), may_fill_gaps=False)
    moves = dict(zip(window.chosen.values(), addresses, strict=True))
    draft.freed += moves
    draft.bypassing = {moves[address]: row.blocks[n] for n, address in window.chosen.items()}
    pages: dict[bytes, bytes] = {}
    for record in window.records:
        slots = record.slots.copy()
        for n in slots.keys() & window.chosen.keys():
            address, *rest = SLOT.unpack(slots[n])
            slots[n] = SLOT.pack(moves.get(address, address), *rest)
        if old := slots.get(row.page):
            if old not in pages:
                pages[old] = _replace_page(draft, record, row.page, moves)
            slots[row.page] = pages[old]
        if slots != record.slots:
            record.slots = slots
            draft.puts[record_key(record.name)] = record.encode()


def _replace_page(draft: Draft, record: Record, position: int, moves: Mapping[int, int]) -> bytes:
    """Return the slot of a page like a record's, but with the new addresses."""
    old, page = record.slots[position], record.page(draft.state.cache, position)
    first = (position - FIRST_PAGE) * PAGE_SLOTS
    changed = [
        PLACED_SLOT.pack(n, SLOT.pack(moves[slot[0]], slot[1], slot[2]))
        for n, slot in enumerate(SLOT.iter_unpack(page[: PAGE_SLOTS * SLOT.size]), first)
        if slot[0] in moves
    ]
    if not changed:
        return old
    draft.freed.append(SLOT.unpack(old)[0])
    slots = b"".join(changed)
    return draft.add_page(spilled(page, slots), old, slots)


def _blocks(page: int) -> range:
    first = (page - FIRST_PAGE) * PAGE_SLOTS
    return range(first, min(first + PAGE_SLOTS, BLOCKS_PER_OBJECT))


def _addresses(state: State, name: int, page: int) -> list[int]:
    blocks = _blocks(page)
    return memoryview(lookup.run(state, name, blocks.start, blocks.stop)).cast("Q")[::3].tolist()


def _family(state: State, name: int) -> list[int]:
    """Return all names that can share blocks with one, or none if they are too many."""
    names: list[int] = []
    start, end = family_range(place_of(name))
    while start < end and len(names) <= MOST_RELATIVES:
        items, start = state.index.scan(start, end)
        names += [name_in(key) for key, _ in items]
    return names if len(names) <= MOST_RELATIVES else []


def _scattered(addresses: Sequence[int], movable: set[int], long: int) -> list[int]:
    """Return the indexes of the short runs that follow or precede another."""

    def is_short(run: range) -> bool:
        return len(run) < long and movable.issuperset(addresses[run.start : run.stop])

    starts = [n for n, (last, this) in enumerate(pairwise(addresses), 1) if this != last + 1]
    runs = [range(*bounds) for bounds in pairwise([0, *starts, len(addresses)])]
    stretches = [list(some) for are_short, some in groupby(runs, is_short) if are_short]
    return [n for some in stretches if len(some) > 1 for run in some for n in run]


def _saved(addresses: list[int], moves: Mapping[int, int]) -> int:
    return lookup.breaks(addresses) - lookup.breaks([moves.get(at, at) for at in addresses])
