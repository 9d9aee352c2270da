"""Lists of objects: by name, and so by layer; and by family.

Always holds: a list is made in steps (I16). It has every object that existed all the while.
"""

from __future__ import annotations

import struct
from collections import deque

from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from storaged.store.rows import SHELF, Stat, Table
from storaged.store.segments import lookup
from storaged.store.segments.keys import FAMILY, KEY, family_range, name_in, record_key
from storaged.store.segments.record import BLOCK_BITS, Record, decode_slots
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Task

_STEP = 256


def stat_of(record: Record) -> Stat:
    """Return what callers know of a record."""
    blocks = ((record.private | record.shared) & BLOCK_BITS).bit_count()
    packs = struct.unpack(f"<{len(record.packs) // 8}Q", record.packs)
    return Stat(record.name, record.version, record.lineage, record.changed, blocks, packs)


def table_of(state: State, name: int) -> Table:
    """Return where an object's blocks are. Raises as `State.record`."""
    stat = stat_of(state.record(name))
    return Table(stat, *decode_slots(bytes(lookup.run(state, name, 0, BLOCKS_PER_OBJECT))))


class _Cursor:
    """Walks the items of [start, end)."""

    def __init__(self, state: State, start: bytes, end: bytes) -> None:
        self._state, self._start, self._end = state, start, end
        self._items: deque[tuple[bytes, bytes]] = deque()
        self._work = 0

    def next(self) -> Task[tuple[bytes, bytes] | None]:
        state = self._state
        while not self._items and self._start < self._end:
            if self._work >= _STEP:
                self._work = 0
                yield from state.tasks.pause()
            items, self._start = yield from state.cache.one(
                state.index.scan, self._start, self._end
            )
            self._items += items
            self._work += len(items) + 8
        return self._items.popleft() if self._items else None


def objects_of_family(state: State, place: int, first: int, end: int) -> Task[list[int]]:
    """Return a family's ids in [first, end)."""
    keys = (KEY.pack(FAMILY, place, *divmod(name, SHELF)) for name in (first, end))
    return _names(_Cursor(state, *keys))


def family(state: State, place: int) -> Task[list[int]]:
    """Return the names that can share blocks, oldest first, and the quarantine last."""
    return _names(_Cursor(state, *family_range(place)))


def _names(cursor: _Cursor) -> Task[list[int]]:
    names = []
    while item := (yield from cursor.next()):
        names.append(name_in(item[0]))
    return names


def by_name(state: State, names: range, most: int) -> Task[list[Stat]]:
    """Return the first `most` objects in a range of names."""
    cursor = _Cursor(state, record_key(names.start), record_key(names.stop))
    found: list[Stat] = []
    while len(found) < most and (item := (yield from cursor.next())):
        found.append(stat_of(Record(name_in(item[0]), item[1])))
    return found
