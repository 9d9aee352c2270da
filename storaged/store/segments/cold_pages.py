"""Which pages a batch of requests lacks, so that the node can read them together beforehand.

Always holds: the answers only save time. A request that still lacks a page waits for it alone.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from sheepfs import kernels
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.segment_view import PLACED_SIZE, positions_in
from sheepfs.core.segment_view import SLOT as REFERENCE
from sheepfs.kernels import block_writes
from sheepfs.kernels.block_reads import ROW
from storaged.store.segments.cache import ColdError, Missing, Reference
from storaged.store.segments.keys import record_key
from storaged.store.segments.lookup import slots_in
from storaged.store.segments.record import HEAD, HOLE, PAGES, PLACED_SLOT
from storaged.store.segments.state import State

_locate = kernels.pick(block_writes.locate)
_surplus = kernels.pick(block_writes.surplus)


class ColdPages:
    """The pages of one store that are not in its cache. For reads, `place_finder` names them."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._most_slots = state.sizes.delta + len(PAGES)
        self.keep = state.cache.keep

    def of_writes(self, writes: Iterable[tuple[int, int, int]]) -> Missing:
        """Return the pages that small writes (object, offset, length) need next."""
        state, cache = self._state, self._state.cache
        missing: Missing = {}
        pages = cache.unwritten, cache.pages, partial(cache.get_or_note, missing, None)
        for oid, offset, length in writes:
            try:
                record = state.index.get(record_key(oid))
            except ColdError as cold:
                reference, decode = cold.args
                missing[reference] = decode
            except SheepError:
                break  # The drive has failed, which each write finds out by itself.
            else:
                if record and 0 < length <= OBJECT_SIZE - offset:
                    self._look_up(record, offset, offset + length, pages)
        return missing

    def place(self, reference: Reference) -> bytes:
        """Return the row with which sheepfs.kernels.block_reads reads a page's first copy."""
        address, checksum = reference
        number, block = divmod(address, self._state.files.span)
        return ROW.pack(self._state.files.segments[number][0], block * BLOCK_SIZE, checksum)

    def _look_up(self, record: bytes, start: int, end: int, pages: block_writes.Pages) -> None:
        """Ask for the pages that a write of the bytes [start, end) is going to use."""
        blocks = range(start // BLOCK_SIZE, -(-end // BLOCK_SIZE))
        _, _, _, _, private_bytes, _, _, _ = HEAD.unpack_from(record)
        private = int.from_bytes(record[HEAD.size : HEAD.size + private_bytes], "little")
        # A hole or an inherited block gets a new address. Its old slot matters only for an edge.
        if private >> blocks.start & ~(-1 << len(blocks)) or (start | end) % BLOCK_SIZE:
            for block in {blocks[0], blocks[-1]}:
                _locate(record, block, pages)
        slots = slots_in(record)
        if len(slots) // PLACED_SIZE + len(blocks) > self._most_slots:
            new = set(blocks).difference(positions_in(len(slots)).unpack(slots))
            self._look_up_spills(record + b"".join([PLACED_SLOT.pack(n, HOLE) for n in new]), pages)

    def _look_up_spills(self, record: bytes, pages: block_writes.Pages) -> None:
        """Ask for the pages to which `Draft.save_encoded` would move an overfull record's slots."""
        _, _, get_page = pages
        while found := _surplus(record, self._most_slots):
            rest, _, page_slot, _, _ = found
            if page_slot != HOLE:
                get_page(REFERENCE.unpack(page_slot))
            record = rest + page_slot
