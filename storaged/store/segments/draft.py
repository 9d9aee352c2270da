"""The effects of rows while they are worked out: who owns which address, and what is written.

Always holds:
- A draft changes nothing until the journal accepts it, so it may fail or be dropped at any point.
  It only looks into the pools, and is void once its task has waited.
- Only a private block is overwritten or freed. A shared one that its owner drops is *retired*:
  the sweeper finds it an heir, or frees it (S4).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from itertools import starmap

from xxhash import xxh3_64_intdigest

from sheepfs import kernels
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import place_of
from sheepfs.core.runs import bit_ranges
from sheepfs.kernels import block_writes
from storaged.store.rows import SHELF
from storaged.store.segments.effects import Effects
from storaged.store.segments.keys import (
    KEY,
    PRESENT,
    RECORD,
    RETIRED,
    family_key,
    obsolete_keys,
    record_key,
)
from storaged.store.segments.record import (
    EMPTY_PAGE,
    FIRST_PAGE,
    HOLE,
    LOST_PAGE,
    PAGE_SLOTS,
    PAGES,
    SLOT,
    Record,
    spilled,
)
from storaged.store.segments.state import State

RETIRED_BLOCK = struct.Struct("<HQ")
"""A position and an address."""
_RETIRED_PER_KEY = 200
_surplus = kernels.pick(block_writes.surplus)


class NoBlocksError(NoSpaceError):
    """The pool has fewer than the `count` blocks that a row needs."""

    def __init__(self, count: int) -> None:
        super().__init__("the drive is full")
        self.count = count


class Draft(Effects):
    """Methods raise ColdError, and NoSpaceError if a pool is empty."""

    new_blocks = 0
    from_gaps = 0
    """How many of the new blocks come from the pool of gaps."""
    staged: memoryview | None = None
    """All data of `bypassing` in its order, if that lies in the store's `Staging`."""
    is_cleanup = False
    """It leads to free space, and may use the last pages for that (I14)."""
    has_retired = False
    borrowers: tuple[int, ...] = ()
    """The records that it gives addresses of others."""
    bases: tuple[int, ...] | None = None
    """Of writes, the layers that they copy. None: it may depend on any record."""
    versions: dict[int, int] | None = None
    """Each object's new version, if all its rows only overwrite blocks in their places."""

    def __init__(self, state: State) -> None:
        super().__init__()
        self.state = state
        self.pages: dict[int, bytes] = {}
        """What its spills make."""

    def store(self, record: Record, blocks: Mapping[int, tuple[bytes | None, int, int]]) -> None:
        """Give blocks their data, if they have any here, their checksum and their source."""
        state, pool = self.state, self.state.data.pool
        is_large = state.sizes.large <= len(blocks) <= len(pool) - self.new_blocks + self.from_gaps
        moved = []
        for block, (data, checksum, source) in blocks.items():
            may_stay = not is_large and record.private >> block & 1
            if data and may_stay and (address := record.slot(state.cache, block)[0]):
                self.logged[address] = data
                record.slots[block] = SLOT.pack(address, checksum, source)
            else:
                moved.append(block)
        if moved:
            self.drop(record, moved)
        new = self.take_blocks(sum([bool(blocks[block][0]) for block in moved]), not is_large)
        is_large |= len(new) >= state.sizes.large and not self.logged
        addresses = iter(new)
        for block in moved:
            data, checksum, source = blocks[block]
            address = 0
            if data:
                address = next(addresses)
                (self.bypassing if is_large else self.logged)[address] = data
                record.private |= 1 << block
            if checksum or FIRST_PAGE + block // PAGE_SLOTS in record.slots:
                record.slots[block] = SLOT.pack(address, checksum, source) if checksum else HOLE
            else:
                record.slots.pop(block, None)

    def take_blocks(self, count: int, may_fill_gaps: bool) -> list[int]:
        """Return new addresses for data. On a nearly full drive they may be gaps in any case."""
        if not count:
            return []
        space = self.state.data
        in_runs = len(space.pool) - self.new_blocks + self.from_gaps
        in_gaps = len(space.gap_pool) - self.from_gaps
        if may_fill_gaps and space.fits_gaps(count, self.from_gaps):
            gaps = count
        elif (gaps := max(0, count - in_runs)) > (in_gaps if space.is_exhausted else 0):
            raise NoBlocksError(count)
        found = space.gap_pool[in_gaps - gaps : in_gaps]
        found += space.pool[in_runs - count + gaps : in_runs]
        found.reverse()
        self.new_blocks += count
        if gaps:
            self.from_gaps += gaps
        self.taken += found
        return found

    def drop(self, record: Record, positions: Iterable[int]) -> None:
        """Give up what a record owns at positions whose slots are about to be replaced."""
        owned, retired = record.private | record.shared, []
        for position in positions:
            if owned & (bit := 1 << position):
                address = record.slot(self.state.cache, position)[0]
                if address and record.private & bit:
                    self.freed.append(address)
                elif address:
                    retired.append(RETIRED_BLOCK.pack(position, address))
                record.private &= ~bit
                record.shared &= ~bit
        for at in range(0, len(retired), _RETIRED_PER_KEY):
            key = KEY.pack(RETIRED, place_of(record.name), next(self.state.serials), 0)
            self.puts[key] = b"".join(retired[at : at + _RETIRED_PER_KEY])
            self.has_retired = True

    def drop_all(self, record: Record) -> None:
        """Give up all that a record owns."""
        runs = starmap(range, bit_ranges(record.private | record.shared))
        self.drop(record, [position for run in runs for position in run])

    def lend(self, record: Record, borrower: int, mask: int = -1) -> None:
        """Let another record name the addresses at some positions of this one."""
        self.borrowers = (borrower,)
        if record.private & mask:
            record.shared |= record.private & mask
            record.private &= ~mask
            self.puts[record_key(record.name)] = record.encode()

    def add_name(self, name: int) -> None:
        """List a new record."""
        self.puts[family_key(name)] = PRESENT
        self.objects += name < SHELF

    def remove_name(self, name: int) -> None:
        """Remove a record that owns nothing any more, or has moved."""
        keys = record_key(name), family_key(name), *obsolete_keys(name)
        self.puts.update(dict.fromkeys(keys, b""))
        self.objects -= name < SHELF

    def save(self, record: Record) -> None:
        """Put a record in the index. It cannot be used afterwards."""
        self.save_encoded(record.name, record.encode())
        del record.slots  # Saved again, it would free the pages that a spill has replaced twice.

    def save_encoded(self, name: int, value: bytes) -> None:
        """Like `save`. The slots that its delta has no room for go to new copies of their pages."""
        while found := _surplus(value, self.state.sizes.delta + len(PAGES)):
            value = self._spill(name, *found)
        self.puts[KEY.pack(RECORD, 0, *divmod(name, SHELF))] = value

    def _spill(
        self, name: int, value: bytes, slots: bytes, old: bytes, was_private: int, was_shared: int
    ) -> bytes:
        """Make a page of what `block_writes.surplus` has found; return the record with it."""
        reference = SLOT.unpack(old)[:2]
        page = EMPTY_PAGE if old == HOLE else self.state.cache.get(reference) or LOST_PAGE
        page = spilled(page, slots)
        if was_private:
            self.freed.append(reference[0])
        if was_shared or page == EMPTY_PAGE:
            record, position = Record(name, value + old), int.from_bytes(value[-2:], "little")
            record.private ^= 1 << position
            self.drop(record, [position])
            del record.slots[position]
            if page == EMPTY_PAGE:
                return record.encode()
            record.private |= 1 << position
            value = record.encode() + value[-2:]
        return value + self.add_page(page, old, slots)

    def add_page(self, page: bytes, old: bytes, slots: bytes) -> bytes:
        """Return the slot of a new page, which is that of the slot `old` but for some `slots`."""
        pool = self.state.tables.pool
        if len(self.pages) == len(pool):
            raise NoSpaceError("the drive is full")
        self.taken.append(address := pool[-1 - len(self.pages)])
        self.pages[address] = page
        new = SLOT.pack(address, xxh3_64_intdigest(page) or 1, 0)
        self.spills.append(new + old + slots)
        return new
