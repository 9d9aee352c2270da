"""The write cache: data that was acknowledged to programs but has not reached every member.

A disk has a cache for that, and so has a mount. If the mount's process dies, the programs that
wrote live on; so the memory is a part of the journal's file, and the next process replays what it
finds there.

    area:    u64 age, then records, one behind the other
    record:  u64 age of the area, u64 state (0: not needed), u64 offset in the VDI, u32 VDI,
             u32 length, the data; the next one begins at a multiple of 64 bytes

Always holds:
- A record is valid once its age equals its area's. The age is written last, by one instruction, so
  a killed process leaves a whole record or none. An age of 0 follows the last record, since stale
  bytes there could look like anything.
- An area is emptied in one step, by changing its age, when nothing in it is needed any more. Until
  then, the other one is filled.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterable
from typing import NamedTuple

from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.wire import Buffer

_STEP = 64
"""Alignment of areas and records, and the space taken by an area's age."""
_HEADER = struct.Struct("<QQII")
"""A record's header after its age."""
_DATA = 8 + _HEADER.size
_ROUND_UP = _DATA + _STEP - 1
_pack_header = _HEADER.pack_into
_LEGACY, _PENDING, _FAILED = 1, 2, 3
"""States of a record. Earlier versions write only the first, and keep it when the write fails."""
_FIRST = 4
"""Pending, and makes its object. Earlier versions report it as lost unless the map names that."""


class Unfinished(NamedTuple):
    """A cached write that did not complete."""

    place: int
    offset: int
    data: bytes

    @property
    def end(self) -> int:
        """Its end offset in the VDI."""
        return self.offset + len(self.data)


class WriteCache:
    """The write cache of one mount, for all its VDIs.

    Args:
        memory: as another process may have left it; its length is a multiple of 128. Empty: nothing
            is ever cached.

    Attributes:
        is_used: False: nothing more is cached.
        is_contended: a disk gives way to another, so each may have only little in the cache.
    """

    def __init__(self, memory: memoryview | None = None) -> None:
        self.is_used = memory is not None
        self.is_contended = False
        self._memory = memory = memory or memoryview(bytearray(2 * _STEP))
        self._words = memory.cast("Q")
        self._half = half = len(memory) // 2
        self._ages = [self._words[0], self._words[half // 8]]
        self._ends = [_STEP, half + _STEP]
        self._needed = [0, 0]
        self._unfinished: dict[int, int] = {}
        """Place -> VDI of records that wait for the next attach."""
        self._legacy: dict[tuple[int, int], list[int]] = {}
        """(VDI, object index) -> places of the records that an earlier version left."""
        for area in sorted((0, 1), key=self._ages.__getitem__):
            self._scan(area)
        for places in self._legacy.values():
            self._mark(places, _PENDING)
        self._area = self._ages.index(max(self._ages))

    def _scan(self, area: int) -> None:
        place, end = self._ends[area], (area + 1) * self._half
        while place < end and self._ages[area] and self._words[place // 8] == self._ages[area]:
            state, offset, vdi, length = _HEADER.unpack_from(self._memory, place + 8)
            if state:
                self._needed[area] += 1
                self._unfinished[place] = vdi
            else:
                # Earlier versions end the writes of an object in order.
                self._mark(self._legacy.pop((vdi, offset // OBJECT_SIZE), []), _FAILED)
            if state == _LEGACY:
                self._legacy.setdefault((vdi, offset // OBJECT_SIZE), []).append(place)
            place += _size(length)
        self._ends[area] = place

    def _mark(self, places: list[int], state: int) -> None:
        for place in places:
            if place in self._unfinished:
                self._words[place // 8 + 1] = state

    def fail_legacy(self) -> None:
        """The previous process ended all its writes: what an earlier version left has failed."""
        while self._legacy:
            self._mark(self._legacy.popitem()[1], _FAILED)

    def add(self, vdi: int, offset: int, data: Buffer) -> int:
        """Keep what is written to a VDI; return its place for `remove`, or 0: there is no room."""
        places = self.add_all(vdi, (offset,), (data,))
        return places[0] if places else 0

    def add_all(
        self, vdi: int, offsets: Iterable[int], data: Iterable[Buffer], firsts: Container[int] = ()
    ) -> list[int]:
        """Like `add`, for writes in their order; return the places of those that found room.

        Args:
            firsts: the positions of those that make their object.
        """
        places: list[int] = []
        if not self.is_used:
            return places
        memory, words, ends, needed = self._memory, self._words, self._ends, self._needed
        area = self._area
        if not needed[area]:
            self._empty(area)
        age, limit = self._ages[area], (area + 1) * self._half
        for offset, part in zip(offsets, data, strict=False):
            length = len(part)
            size = (length + _ROUND_UP) & -_STEP
            if ends[area] + size > limit:
                area = 1 - area
                if needed[area] or size > self._half - _STEP:
                    break
                self._empty(area)
                self._area, age, limit = area, self._ages[area], (area + 1) * self._half
            place = ends[area]
            start = place + _DATA
            memory[start : start + length] = part
            state = _FIRST if firsts and len(places) in firsts else _PENDING
            _pack_header(memory, place + 8, state, offset, vdi, length)
            ends[area] = end = place + size
            if end < limit:
                words[end >> 3] = 0
            words[place >> 3] = age
            needed[area] += 1
            places.append(place)
        return places

    def _empty(self, area: int) -> None:
        self._ages[area] = self._words[area * self._half // 8] = max(self._ages) + 1
        self._ends[area] = area * self._half + _STEP

    def remove(self, *places: int) -> None:
        """Drop writes that every member has, or whose loss is in the journal, in this order."""
        for place in places:
            self._words[place // 8 + 1] = 0
            self._needed[place >= self._half] -= 1
            if self._unfinished:
                self._unfinished.pop(place, None)

    def leave(self, vdi: int, place: int) -> None:
        """Leave a write to the next attach. This one must not change the VDI any more."""
        self._unfinished[place] = vdi

    def adopt(self, place: int) -> None:
        """Take over an unfinished write, as if `add` had returned it."""
        del self._unfinished[place]

    def unfinished(self, vdi: int) -> list[Unfinished]:
        """Return a VDI's writes left by earlier attaches or processes, oldest first."""
        places = [place for place, owner in self._unfinished.items() if owner == vdi]
        left = []
        for place in sorted(places, key=lambda place: (self._words[place // 8], place)):
            _, offset, _, length = _HEADER.unpack_from(self._memory, place + 8)
            data = bytes(self._memory[place + _DATA : place + _DATA + length])
            left.append(Unfinished(place, offset, data))
        return left

    def has_failed(self, write: Unfinished) -> bool:
        """Return whether newer changes may have overtaken it, so that it must not be replayed."""
        return self._words[write.place // 8 + 1] == _FAILED

    def is_first(self, write: Unfinished) -> bool:
        """Return whether it went to a hole."""
        return self._words[write.place // 8 + 1] == _FIRST

    def has_firsts(self) -> bool:
        """Return whether the next process would find a write that makes its object."""
        found = WriteCache(self._memory)._unfinished
        return any(self._words[place // 8 + 1] == _FIRST for place in found)

    def forget(self, vdi: int) -> None:
        """Drop a VDI's unfinished writes: another mount may write now, so never replay them."""
        for write in self.unfinished(vdi):
            self.remove(write.place)

    def forget_all(self) -> None:
        """Drop the unfinished writes of all VDIs."""
        for place in list(self._unfinished):
            self.remove(place)


def _size(length: int) -> int:
    return (length + _ROUND_UP) & -_STEP
