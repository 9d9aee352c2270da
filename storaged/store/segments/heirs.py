"""Which records of a large family have blocks of an origin, so that packing need not ask them all.

Always holds: it may name too many, and only says where to look. No block is freed on its word.
"""

from __future__ import annotations

from collections.abc import Iterable

from sheepfs.core.runs import bit_ranges
from storaged.store.rows import SHELF

_PER_BIT = 4


class Heirs:
    """Covers the objects from the id `least` on, except for the `unseen` ones."""

    def __init__(self) -> None:
        self.least = SHELF
        self.unseen: set[int] = set()
        self._names: list[int] = []
        self._bits: dict[int, int] = {}
        """Name -> its bit in the masks, which it shares with its neighbours in `_names`."""
        self._masks: dict[int, int] = {}
        """By origin."""

    @property
    def size(self) -> int:
        """Its memory, in units of about 130 bytes."""
        names = len(self._names)
        return names + len(self.unseen) + len(self._masks) * (1 + names // (2048 * _PER_BIT))

    def enter(self, name: int, origins: Iterable[int]) -> None:
        """Add what a record has now."""
        if name not in self._bits:
            self._bits[name] = len(self._names) // _PER_BIT
            self._names.append(name)
        bit, masks = 1 << self._bits[name], self._masks
        for origin in origins:
            masks[origin] = masks.get(origin, 0) | bit

    def of(self, origins: Iterable[int]) -> list[int]:
        """Return the names that may have blocks of some origins, oldest first."""
        mask = 0
        for origin in origins:
            mask |= self._masks.get(origin, 0)
        runs = (self._names[start * _PER_BIT : end * _PER_BIT] for start, end in bit_ranges(mask))
        return sorted(name for run in runs for name in run)
