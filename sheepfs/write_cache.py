"""The write cache: data that was acknowledged to programs but has not reached every member.

A disk has a cache for that, and so has a mount. If the mount's process dies, the programs that
wrote live on; so the memory is a part of the journal's file, and the next process replays what it
finds there.

    area:    u64 age, then records, one behind the other
    record:  u64 age of the area, u64 1 as long as it is needed, u64 offset in the VDI, u32 VDI,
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
from typing import NamedTuple

from sheepfs.core.wire import Buffer

_STEP = 64
"""Alignment of areas and records, and the space taken by an area's age."""
_HEADER = struct.Struct("<QQII")
"""A record's header after its age."""
_DATA = 8 + _HEADER.size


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
    """

    def __init__(self, memory: memoryview | None = None) -> None:
        self.is_used = memory is not None
        self._memory = memory = memory or memoryview(bytearray(2 * _STEP))
        self._words = memory.cast("Q")
        self._half = half = len(memory) // 2
        self._ages = [self._words[0], self._words[half // 8]]
        self._ends = [_STEP, half + _STEP]
        self._needed = [0, 0]
        self._unfinished: dict[int, list[tuple[int, int]]] = {}
        """VDI -> (age, place) of records that wait for the next attach."""
        for area in sorted((0, 1), key=self._ages.__getitem__):
            self._scan(area)
        self._area = self._ages.index(max(self._ages))

    def _scan(self, area: int) -> None:
        place, end = self._ends[area], (area + 1) * self._half
        while place < end and self._ages[area] and self._words[place // 8] == self._ages[area]:
            is_needed, _, vdi, length = _HEADER.unpack_from(self._memory, place + 8)
            if is_needed:
                self._needed[area] += 1
                self._unfinished.setdefault(vdi, []).append((self._ages[area], place))
            place += _size(length)
        self._ends[area] = place

    def add(self, vdi: int, offset: int, data: Buffer) -> int:
        """Keep what is written to a VDI; return its place for `remove`, or 0: there is no room."""
        if not self.is_used:
            return 0
        length = len(data)
        size = _size(length)
        area = self._area
        if not self._needed[area]:
            self._empty(area)
        if self._ends[area] + size > (area + 1) * self._half:
            area = 1 - area
            if self._needed[area] or size > self._half - _STEP:
                return 0
            self._empty(area)
            self._area = area
        place = self._ends[area]
        self._memory[place + _DATA : place + _DATA + length] = data
        _HEADER.pack_into(self._memory, place + 8, 1, offset, vdi, length)
        self._ends[area] = end = place + size
        if end < (area + 1) * self._half:
            self._words[end // 8] = 0
        self._words[place // 8] = self._ages[area]
        self._needed[area] += 1
        return place

    def _empty(self, area: int) -> None:
        self._ages[area] = self._words[area * self._half // 8] = max(self._ages) + 1
        self._ends[area] = area * self._half + _STEP

    def remove(self, place: int) -> None:
        """Drop a write that every member has."""
        self._words[place // 8 + 1] = 0
        self._needed[place >= self._half] -= 1

    def leave(self, vdi: int, place: int) -> None:
        """Leave a write that this attach cannot complete to the next attach."""
        self._unfinished.setdefault(vdi, []).append((self._ages[place >= self._half], place))

    def unfinished(self, vdi: int) -> list[Unfinished]:
        """Return a VDI's writes left by earlier attaches or processes; `remove` each when done."""
        left = []
        for age, place in sorted(self._unfinished.get(vdi, ())):
            is_needed, offset, _, length = _HEADER.unpack_from(self._memory, place + 8)
            if self._words[place // 8] == age and is_needed:
                start = place + _DATA
                data = bytes(self._memory[start : start + length])
                left.append(Unfinished(place, offset, data))
        return left

    def forget(self, vdi: int) -> None:
        """Drop a VDI's unfinished writes: another mount may write now, so never replay them."""
        for write in self.unfinished(vdi):
            self.remove(write.place)
        self._unfinished.pop(vdi, None)

    def forget_all(self) -> None:
        """Drop the unfinished writes of all VDIs."""
        for vdi in list(self._unfinished):
            self.forget(vdi)


def _size(length: int) -> int:
    return -(-(_DATA + length) // _STEP) * _STEP
