"""The known fencing tokens, ordered so that they can be sent in pages.

An entry fences one VDI, or a range of ids. A range takes the place of the entries of deleted VDIs,
so that the table does not grow with each VDI that was ever attached.

Always holds:
- The oldest accepted token of an id never decreases, even when its VDI is deleted. The former
  holder may have been paused, and wake up much later (I6).
- An entry is dropped only for a range with a higher key. So a peer that reads the table page by
  page while it changes gets either the entry or that range.
Source: docs/internals/fencing.md.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Mapping
from itertools import islice

from xxhash import xxh3_64_intdigest

ID_END = 1 << 32
"""All ids of VDIs are below this number, and all keys of ranges are above it."""


def key_of(first: int, last: int) -> int:
    """Return the key of the entry for the ids from `first` up to and including `last`."""
    return last if first == last else last * ID_END + last - first


def ids_of(key: int) -> tuple[int, int]:
    """Return the first and the last id that an entry fences."""
    last, others = divmod(key, ID_END)
    return (max(last - others, 0), last) if last else (key, key)


class Tokens(dict[int, int]):
    """The entries by key. Looking up an id without an entry gives the token of its range, or 0."""

    __slots__ = ("_floors", "_starts")

    def __init__(self) -> None:
        # Ranges may overlap. These steps have the highest token from each start to the next.
        self._starts, self._floors = [0], [0]

    def __missing__(self, key: int) -> int:
        first, last = ids_of(key)
        starts = self._starts
        return min(self._floors[bisect_right(starts, first) - 1 : bisect_right(starts, last)])

    def get(self, key: int, default: int = 0) -> int:  # type: ignore[override]
        """Like `dict.get`, which would overlook the ranges."""
        return self[key] or default

    def ids_in_ranges(self, least: int) -> Iterator[int]:
        """Yield the ids from `least` on that a range covers, in order."""
        starts = self._starts
        for step in range(bisect_right(starts, least) - 1, len(starts) - 1):
            if self._floors[step]:
                yield from range(max(least, starts[step]), starts[step + 1])

    def raise_floor(self, first: int, last: int, token: int) -> None:
        """Give at least this token to the ids from `first` to `last` that have no entry."""
        starts, floors = self._starts, self._floors
        low, high = bisect_right(starts, first) - 1, bisect_right(starts, last + 1)
        steps = dict(zip(starts[low:high], floors[low:high], strict=True))
        steps |= {first: floors[low], last + 1: floors[high - 1]}
        merged: list[tuple[int, int]] = []
        for start, before in sorted(steps.items()):
            floor = max(before, token) if first <= start <= last else before
            if not merged or merged[-1][1] != floor:
                merged.append((start, floor))
        starts[low:high], floors[low:high] = zip(*merged, strict=True)


class FenceTable:
    """VDI -> the oldest accepted token (`tokens`, which only `learn` changes).

    Attributes:
        highest: of all its tokens.
    """

    def __init__(self, tokens: Mapping[int, int] | None = None) -> None:
        tokens = tokens or {}
        self.tokens = Tokens()
        self.tokens.update(entry for entry in tokens.items() if entry[0] < ID_END)
        self.highest = max(self.tokens.values(), default=0)
        self._keys = array("Q", sorted(self.tokens))
        self.learn({key: token for key, token in tokens.items() if key >= ID_END})

    @property
    def has_ranges(self) -> bool:
        """Whether any entry is a range."""
        return bool(self._keys) and self._keys[-1] >= ID_END

    def learn(self, tokens: Mapping[int, int]) -> dict[int, int]:
        """Merge in newer tokens, and return those."""
        new = {}
        for key, token in tokens.items():
            if token > self.tokens[key]:
                if key >= ID_END:
                    self._cover(*ids_of(key), token)
                if key not in self.tokens:
                    insort(self._keys, key)
                self.tokens[key] = new[key] = token
                self.highest = max(self.highest, token)
        return new

    def _cover(self, first: int, last: int, token: int) -> None:
        """Fence a range of ids, and drop the entries that this makes redundant."""
        tokens, before = self.tokens, len(self.tokens)
        tokens.raise_floor(first, last, token)
        for part in reversed(self._ending_in(first, last)):
            for key in self._keys[part]:
                if tokens[key] <= token and (key < ID_END or ids_of(key)[0] >= first):
                    del tokens[key]
            self._keys[part] = array("Q", filter(tokens.__contains__, self._keys[part]))
        if 2 * len(tokens) < before:  # A dict gives memory back only when it is cleared.
            kept = dict(tokens)
            tokens.clear()
            tokens.update(kept)

    def _ending_in(self, first: int, last: int) -> tuple[slice, slice]:
        """Return the positions of the single VDIs, and of the ranges, that end in these ids."""
        keys = self._keys
        singles = slice(bisect_left(keys, first), bisect_right(keys, last))
        start = bisect_left(keys, max(first, 1) * ID_END)
        return singles, slice(start, bisect_left(keys, (last + 1) * ID_END))

    def range_for(self, first: int, last: int, ceiling: int) -> dict[int, int]:
        """Return the narrowest range that replaces the entries within these ids, if several do.

        Args:
            ceiling: entries with a higher token are left as they are.
        """
        tokens = self.tokens
        singles, ranges = (
            [key for key in self._keys[part] if tokens[key] <= ceiling]
            for part in self._ending_in(first, last)
        )
        ranges = [key for key in ranges if ids_of(key)[0] >= first]
        if len(singles) + len(ranges) < 2:
            return {}
        ends = [*singles[:1], *singles[-1:], *(end for key in ranges for end in ids_of(key))]
        return {key_of(min(ends), max(ends)): max(map(tokens.__getitem__, singles + ranges))}

    def piece(self, least: int, most: int | None) -> dict[int, int]:
        """Return up to `most` entries, in order, starting at the key `least`."""
        first = bisect_left(self._keys, least)
        end = None if most is None else first + most
        return {key: self.tokens[key] for key in self._keys[first:end]}

    def piece_without_ranges(self, least: int, most: int) -> dict[int, int]:
        """Like `piece`, but with an entry for each id of a range."""
        ids = {key for key in self.piece(least, most) if key < ID_END}
        ids.update(islice(self.tokens.ids_in_ranges(least), most))
        return {vdi: self.tokens[vdi] for vdi in sorted(ids)[:most]}


def digest(piece: Mapping[int, int]) -> int:
    """Return a hash of a piece; 0 for an empty one."""
    if not piece:
        return 0
    return xxh3_64_intdigest(struct.pack(f"<{2 * len(piece)}Q", *piece, *piece.values()))
