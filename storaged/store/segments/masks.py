"""Sets of the blocks of one file, as the bits of a number or as runs. Pure."""

from __future__ import annotations

import re
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence

_SET_BITS = re.compile("1+")


class Runs:
    """Disjoint runs [start, end) of the blocks of one file, in 8 bytes of memory each."""

    def __init__(self, runs: Iterable[Sequence[int]]) -> None:
        self._edges = array("I", sorted(edge for run in runs for edge in run[:2]))

    def __len__(self) -> int:
        return len(self._edges) // 2

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return zip(self._edges[::2], self._edges[1::2], strict=True)

    def overlaps(self, start: int, end: int) -> bool:
        """Return whether any of the blocks [start, end) is in a run."""
        at = bisect_right(self._edges, start)
        return at % 2 == 1 or (at < len(self._edges) and self._edges[at] < end)


def mask_of(runs: Iterable[Sequence[int]], span: int) -> int:
    """Return a bit for each block of one file, set within the runs [start, end) of addresses."""
    digits = bytearray(b"0") * span
    for run in runs:
        start, count = run[0] % span, run[1] - run[0]
        digits[start : start + count] = b"1" * count
    return int(digits[::-1], 2)


def runs_in(mask: int, start: int = 0) -> Iterator[range]:
    """Return the runs of set bits, as addresses of the file that begins at `start`."""
    runs = _SET_BITS.finditer(f"{mask:b}"[::-1])
    return (range(start + run.start(), start + run.end()) for run in runs)


def first_blocks(runs: Iterable[range], count: int) -> Iterator[range]:
    """Yield runs until they have `count` blocks together."""
    for run in runs:
        if count <= 0:
            return
        yield run[:count]
        count -= len(run)
