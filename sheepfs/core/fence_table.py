"""The known fencing tokens, ordered by VDI so that they can be sent in pages.

Always holds: no fence is forgotten, even when its VDI is deleted. The former holder may have been
paused, and wake up much later (I6).
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, insort
from collections.abc import Mapping

from xxhash import xxh3_64_intdigest


class FenceTable:
    """VDI -> the oldest accepted token (`tokens`, which only `learn` changes)."""

    def __init__(self, tokens: Mapping[int, int] | None = None) -> None:
        self.tokens = dict(tokens or {})
        self._vdis = array("Q", sorted(self.tokens))

    def learn(self, tokens: Mapping[int, int]) -> dict[int, int]:
        """Merge in newer tokens, and return those."""
        new = {vdi: token for vdi, token in tokens.items() if token > self.tokens.get(vdi, 0)}
        for vdi in new:
            if not self._vdis or vdi > self._vdis[-1]:
                self._vdis.append(vdi)
            elif vdi not in self.tokens:
                insort(self._vdis, vdi)
        self.tokens.update(new)
        return new

    def piece(self, least: int, most: int | None) -> dict[int, int]:
        """Return up to `most` fences, in order, starting at VDI `least`."""
        first = bisect_left(self._vdis, least)
        end = None if most is None else first + most
        return {vdi: self.tokens[vdi] for vdi in self._vdis[first:end]}


def digest(piece: Mapping[int, int]) -> int:
    """Return a hash of a piece; 0 for an empty one."""
    if not piece:
        return 0
    return xxh3_64_intdigest(struct.pack(f"<{2 * len(piece)}Q", *piece, *piece.values()))
