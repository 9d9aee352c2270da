"""Finding the blocks of lost segments, after a start and before any row. Everything here blocks.

Nothing leads from an address to its records, so all pages of slots are searched, but no data.

Always holds: memory grows by two bytes for each page, however much is lost.
"""

from __future__ import annotations

import logging
import struct
from array import array
from collections.abc import Iterator
from contextlib import closing

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import disk_error
from storaged.store.rows import SHELF
from storaged.store.segments.files import TABLES
from storaged.store.segments.keys import RECORD, name_in
from storaged.store.segments.record import EMPTY_PAGE, FIRST_PAGE, PAGE_SLOTS, SLOT, Record
from storaged.store.segments.state import State
from storaged.store.segments.summaries import Walk

log = logging.getLogger(__name__)
_ADDRESSES = struct.Struct("<" + "Q16x" * PAGE_SLOTS)
_STEP = 256


def prepare_repair(state: State, lost: set[int]) -> Iterator[int]:
    """Yield the objects with blocks in some segments, and allocate the blocks that fit (S7).

    Raises CorruptError, DiskError.
    """
    try:
        search = _Search(state, lost)
        with closing(Walk(state, search.visit, 0)) as walk:
            for twig in iter(walk.step, None):
                yield from array("Q", b"".join(twig))
    except OSError as error:
        raise disk_error(error, "lost segments") from error
    state.files.sync(lost & state.files.segments.keys())
    if state.unallocated.masks:
        log.error("the drive has no room for its lost segments: free some for their repair")


class _Search:
    def __init__(self, state: State, lost: set[int]) -> None:
        self._files, self._unallocated, self._lost = state.files, state.unallocated, lost
        self._unharmed = {
            number: array("H", self._skim(number))
            for number in self._files.segments
            if number * self._files.span >= TABLES
        }
        """For each page that names nothing lost, the `_mark` of what was read there; else 0."""

    def _skim(self, number: int) -> Iterator[int]:
        """Read a table file in order: following the records would take a seek for each page."""
        files, fd = self._files, self._files.segments[number][0]
        for first in range(0, files.span, _STEP):
            if not files.reaches(fd, first):
                return
            data = files.read_file(fd, first, _STEP)
            for at in range(0, len(data), BLOCK_SIZE):
                page = data[at : at + BLOCK_SIZE]
                named = map(files.span.__rfloordiv__, filter(None, _ADDRESSES.unpack_from(page)))
                yield _mark(xxh3_64_intdigest(page)) if self._lost.isdisjoint(named) else 0

    def visit(self, keys: list[bytes], values: list[bytes]) -> bytes:
        """Allocate the lost blocks of a leaf's records; return the ids of those that have any."""
        oids, blocks, span = array("Q"), set[int](), self._files.span
        for key, value in zip(keys, values, strict=True):
            if key[0] == RECORD:
                record = Record(name_in(key), value)
                hit = [at for at in self._addresses(record) if at and at // span in self._lost]
                blocks.update(hit)
                if hit and record.name < SHELF:
                    oids.append(record.name)
        self._unallocated.allocate_at_start(blocks)
        return oids.tobytes()

    def _addresses(self, record: Record) -> Iterator[int]:
        """Yield those of a record's blocks, but for unharmed pages."""
        for position, slot in record.slots.items():
            address, checksum, _ = SLOT.unpack(slot)
            number, at = divmod(address, self._files.span)
            if position < FIRST_PAGE:
                yield address
            elif _mark(checksum) not in self._unharmed[number][at : at + 1]:
                named = _ADDRESSES.unpack_from(self._files.load(address, checksum) or EMPTY_PAGE)
                first = (position - FIRST_PAGE) * PAGE_SLOTS
                yield from (each for n, each in enumerate(named, first) if n not in record.slots)


def _mark(checksum: int) -> int:
    return checksum % 0xFFFF + 1
