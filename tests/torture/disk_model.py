"""What each sector of a disk must hold: now, after a crash, and in a snapshot.

Every write has a number, and fills each sector with that number and the sector's own. So a wrong
sector tells where it came from. The model is pure and not thread-safe. Its user never has two
requests for one sector in flight.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, KeysView, Sequence
from dataclasses import dataclass

SECTOR = 512
ZEROS = 0
GARBAGE = -1
"""What no write has put there: a torn, damaged or misplaced sector."""
FORBIDDEN = -2
"""The number of all writes that must be refused."""
_STAMP = struct.Struct("<qq")

Image = dict[int, int]
"""Sector -> the number of the write that it holds."""


class Violation(Exception):
    """The product broke a promise."""


def encode(sectors: Iterable[int], number: int) -> bytes:
    """Return the data of a write."""
    return b"".join(_STAMP.pack(sector, number) * (SECTOR // _STAMP.size) for sector in sectors)


def decode(first: int, data: bytes) -> Image:
    """Return which writes the data came from that was read at sector `first`."""
    image = {}
    for sector, offset in enumerate(range(0, len(data), SECTOR), first):
        number = _STAMP.unpack_from(data, offset)[1]
        intact = encode([sector], number) if number else bytes(SECTOR)
        image[sector] = number if data[offset : offset + SECTOR] == intact else GARBAGE
    return image


@dataclass(eq=False)
class Change:
    """A write, or a discard (`number` is ZEROS). The times are ticks of its model."""

    sectors: Sequence[int]
    number: int
    issued: int
    acknowledged: float = float("inf")


def check(found: Image, expected: Image, promise: str, optional: Sequence[Change] = ()) -> None:
    """Raise Violation unless each sector is as expected, or as an optional change left it."""
    allowed = {s: {expected[s]} for s, number in found.items() if number != expected[s]}
    for change in optional:
        for sector in allowed.keys() & change.sectors:
            allowed[sector].add(change.number)
    if wrong := [sector for sector, numbers in allowed.items() if found[sector] not in numbers]:
        first = min(wrong)
        raise Violation(
            f"{promise}: sector {first} holds {_describe(found[first])} instead of "
            f"{' or '.join(map(_describe, sorted(allowed[first])))} "
            f"({len(wrong)} of {len(found)} sectors are wrong)"
        )


def _describe(number: int) -> str:
    names = {ZEROS: "zeros", GARBAGE: "garbage", FORBIDDEN: "a refused write"}
    return names.get(number, f"write {number}")


def _apply(changes: Iterable[Change], image: Image) -> None:
    for change in changes:
        image.update(dict.fromkeys(change.sectors, change.number))


@dataclass
class SnapshotWindow:
    """All that a snapshot may hold: what was flushed when it was requested, and later changes."""

    flushed: Image
    changes: list[Change]
    requested: int

    def check(self, found: Image, *, crashed: bool) -> None:
        """Raise Violation unless `found` is the disk at one moment after the request.

        Args:
            crashed: unflushed writes may have been lost meanwhile.
        """
        numbers = set(found.values()) - {ZEROS}
        newest = max((c.issued for c in self.changes if c.number in numbers), default=0)
        moment = 0 if crashed else max(self.requested, newest)
        expected = dict(self.flushed)
        _apply((c for c in self.changes if c.acknowledged < moment), expected)
        later = [c for c in self.changes if c.acknowledged > moment]
        check(found, expected, "a snapshot is not the disk at one moment", later)


class DiskModel:
    """A disk between two crashes. What was read after the last one, `image`, counts as flushed."""

    def __init__(self, image: Image) -> None:
        self._current = dict(image)
        self._flushed = dict(image)
        self._unflushed: list[Change] = []
        self._window: SnapshotWindow | None = None
        self._ticks = 0

    @property
    def sectors(self) -> KeysView[int]:
        """Those that it knows."""
        return self._current.keys()

    def tick(self) -> int:
        """Return a time that is later than all before."""
        self._ticks += 1
        return self._ticks

    def issue(self, sectors: Sequence[int], number: int) -> Change:
        """Note a change before it is sent."""
        change = Change(sectors, number, self.tick())
        self._unflushed.append(change)
        if self._window:
            self._window.changes.append(change)
        return change

    def acknowledge(self, change: Change) -> None:
        """Note that a change succeeded."""
        change.acknowledged = self.tick()
        _apply([change], self._current)

    def flushed(self, issued: int) -> None:
        """Note the success of a flush that was issued at this tick."""
        _apply((c for c in self._unflushed if c.acknowledged < issued), self._flushed)
        self._unflushed = [c for c in self._unflushed if c.acknowledged > issued]

    def check_read(self, found: Image) -> None:
        """Raise Violation unless each sector holds the last acknowledged change."""
        check(found, self._current, "a read returned wrong data")

    def check_crashed(self, found: Image) -> None:
        """Raise Violation unless each sector holds what was flushed, or a later change."""
        check(found, self._flushed, "flushed data is missing", self._unflushed)

    def begin_snapshot(self) -> SnapshotWindow:
        """Return a window that collects changes until `end_snapshot`."""
        self._window = SnapshotWindow(dict(self._flushed), list(self._unflushed), self.tick())
        return self._window

    def end_snapshot(self) -> None:
        """Note that the snapshot exists, so that it cannot hold later changes."""
        self._window = None
