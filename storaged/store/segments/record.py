"""An object's record: its version, and a *slot* for each block.

A slot has an address, a checksum and a source: the layer that wrote the block, or its pack. Without
an address the block is a hole, packed or damaged. The record itself holds the latest few slots, its
*delta*. The others are *spilled* to pages, whose own slots follow those of the blocks. So a page is
owned, shared and freed just as a block is, and a copy of an object is a copy of its record.

Always holds:
- `private` and `shared` have a bit for each position whose address this record owns (S4). Other
  records may name a shared address, at the same position; none names a private one.
- `inherited` has a bit for each block but holes and those that its own layer stored in it. So
  counting blocks needs no page.
- A page never changes. A slot in it means nothing to a record whose delta has that position.
- The blocks of a lost page are damaged, never holes (I3).
"""

from __future__ import annotations

import struct
from functools import lru_cache
from itertools import starmap
from typing import NamedTuple

from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.kernels import block_writes
from storaged.store.rows import LOST_SLOT, Slot
from storaged.store.segments.cache import Cache

SLOT = struct.Struct("<QQQ")
PLACED_SLOT = struct.Struct(f"<H{SLOT.size}s")
HOLE = bytes(SLOT.size)
PAGE_SLOTS = BLOCK_SIZE // SLOT.size
FIRST_PAGE = BLOCKS_PER_OBJECT
PAGES = range(FIRST_PAGE, FIRST_PAGE + -(-BLOCKS_PER_OBJECT // PAGE_SLOTS))
"""The positions of the pages' slots."""
EMPTY_PAGE = bytes(BLOCK_SIZE)
LOST_PAGE = (SLOT.pack(*LOST_SLOT) * PAGE_SLOTS).ljust(BLOCK_SIZE, b"\0")
BLOCK_BITS = (1 << BLOCKS_PER_OBJECT) - 1
HEAD = block_writes.HEAD
NEW = bytes(HEAD.size)
spilled = kernels.pick(block_writes.spilled)
_FIELDS = struct.Struct(f"<{3 * BLOCKS_PER_OBJECT}Q")


class Columns(NamedTuple):
    """The slots of all blocks, field by field, so that a run of blocks changes in one step."""

    addresses: list[int]
    checksums: list[int]
    sources: list[int]


@lru_cache(maxsize=8)
def decode_slots(slots: bytes) -> tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...]]:
    """Return all blocks' addresses, checksums and sources.

    The result is cached, because the steps of a resync or of packing ask for it many times.
    """
    fields = _FIELDS.unpack(slots)
    return fields[::3], fields[1::3], fields[2::3]


def forked(value: bytes) -> tuple[bytes, bytes]:
    """Return an encoded record with all its addresses shared, and an heir at the same version.

    The slots stay encoded, because nearly every write after a snapshot comes here.
    """
    low, high, lineage, changed, private, shared, packs, inherited = HEAD.unpack_from(value)
    shared_at = HEAD.size + private
    packs_at = shared_at + shared
    inherited_at = packs_at + packs
    slots_at = inherited_at + inherited
    owned = int.from_bytes(value[HEAD.size : shared_at], "little")
    owned |= int.from_bytes(value[shared_at:packs_at], "little")
    filled = (owned | int.from_bytes(value[inherited_at:slots_at], "little")) & BLOCK_BITS

    mask = owned.to_bytes((owned.bit_length() + 7) // 8, "little")
    head = HEAD.pack(low, high, lineage, changed, 0, len(mask), packs, inherited)
    base = head + mask + value[packs_at:]

    mask = filled.to_bytes((filled.bit_length() + 7) // 8, "little")
    head = HEAD.pack(low, high, 0, 0, 0, 0, packs, len(mask))
    return base, head + value[packs_at:inherited_at] + mask + value[slots_at:]


class Record:
    """A decoded record; changing it changes nothing else. Methods with a cache raise ColdError."""

    __slots__ = (
        "changed",
        "inherited",
        "lineage",
        "name",
        "packs",
        "private",
        "shared",
        "slots",
        "version",
    )

    def __init__(self, name: int, value: bytes = NEW) -> None:
        low, high, lineage, changed, private, shared, packs, inherited = HEAD.unpack_from(value)
        self.name = name
        self.version: int = high << 64 | low
        self.lineage: int = lineage
        self.changed: int = changed
        at = HEAD.size
        self.private = int.from_bytes(value[at : (at := at + private)], "little")
        self.shared = int.from_bytes(value[at : (at := at + shared)], "little")
        self.packs = value[at : (at := at + packs)]
        """The ids of at least all packs that its slots name, 8 bytes each."""
        self.inherited = int.from_bytes(value[at : (at := at + inherited)], "little")
        self.slots: dict[int, bytes] = dict(PLACED_SLOT.iter_unpack(value[at:]))

    def encode(self) -> bytes:
        """Return its value in the index."""
        private = self.private.to_bytes((self.private.bit_length() + 7) // 8, "little")
        shared = self.shared.to_bytes((self.shared.bit_length() + 7) // 8, "little")
        inherited = self.inherited.to_bytes((self.inherited.bit_length() + 7) // 8, "little")
        high, low = divmod(self.version, 1 << 64)
        lengths = len(private), len(shared), len(self.packs), len(inherited)
        head = HEAD.pack(low, high, self.lineage, self.changed, *lengths)
        slots = starmap(PLACED_SLOT.pack, self.slots.items())
        return b"".join((head, private, shared, self.packs, inherited, *slots))

    def slot(self, cache: Cache, position: int) -> Slot:
        """Return the slot of a block or page."""
        if position in self.slots or position >= FIRST_PAGE:
            return SLOT.unpack(self.slots.get(position, HOLE))
        number, within = divmod(position, PAGE_SLOTS)
        if FIRST_PAGE + number not in self.slots:
            return 0, 0, 0
        reference = SLOT.unpack(self.slots[FIRST_PAGE + number])[:2]
        page = cache.pages.get(reference) or cache.get(reference) or LOST_PAGE
        return SLOT.unpack_from(page, within * SLOT.size)

    def page(self, cache: Cache, position: int) -> bytes:
        """Return the content of one of `PAGES`."""
        if position not in self.slots:
            return EMPTY_PAGE
        return cache.get(SLOT.unpack(self.slots[position])[:2]) or LOST_PAGE

    def columns(self, cache: Cache) -> Columns:
        """Return a copy of all blocks' slots."""
        size = SLOT.size
        data = bytearray().join([self.page(cache, each)[: PAGE_SLOTS * size] for each in PAGES])
        for position, slot in self.slots.items():
            data[position * size : (position + 1) * size] = slot
        return Columns(*map(list, decode_slots(bytes(data[: _FIELDS.size]))))

    def table(self, cache: Cache, start: int = 0, end: int = BLOCKS_PER_OBJECT) -> list[Slot]:
        """Return the slots of the blocks [start, end)."""
        first, skip = divmod(start, PAGE_SLOTS)
        pages = PAGES[first : -(-end // PAGE_SLOTS)]
        data = b"".join([self.page(cache, each)[: PAGE_SLOTS * SLOT.size] for each in pages])
        table = list(SLOT.iter_unpack(data[skip * SLOT.size :][: (end - start) * SLOT.size]))
        for position in filter(range(start, end).__contains__, self.slots):
            table[position - start] = SLOT.unpack(self.slots[position])
        return table
