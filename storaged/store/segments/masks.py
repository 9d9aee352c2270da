"""Sets of the blocks of one file, as the bits of a number or as runs. Pure."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence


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


class SparseMask:
    """A changing set of the blocks of one file. A long run costs little more than one block."""

    _CHUNK = 1024

    def __init__(self, span: int) -> None:
        self._span = span
        self._chunks: dict[int, int] = {}
        """The first block of a chunk -> a bit for each of its blocks. No value is 0."""

    def __bool__(self) -> bool:
        return bool(self._chunks)

    def add(self, runs: Iterable[Sequence[int]]) -> None:
        """Add the runs [start, end) of addresses."""
        for first, bits in self._split(runs):
            self._chunks[first] = self._chunks.get(first, 0) | bits

    def discard(self, runs: Iterable[Sequence[int]]) -> None:
        """Remove the runs [start, end) of addresses, as far as they are in the set."""
        for first, bits in self._split(runs):
            if left := self._chunks.get(first, 0) & ~bits:
                self._chunks[first] = left
            else:
                self._chunks.pop(first, None)

    def mask(self) -> int:
        """Return a bit for each block of the file. Any thread may ask."""
        size = self._CHUNK // 8
        whole = bytearray(self._span // 8 + size)
        for first, bits in self._chunks.copy().items():
            whole[first // 8 : first // 8 + size] = bits.to_bytes(size, "little")
        return int.from_bytes(whole, "little")

    def _split(self, runs: Iterable[Sequence[int]]) -> Iterator[tuple[int, int]]:
        for address, end in runs:
            while address < end:
                block = address % self._span
                within = block % self._CHUNK
                count = min(end - address, self._CHUNK - within)
                yield block - within, ((1 << count) - 1) << within
                address += count


def mask_of(runs: Iterable[Sequence[int]], span: int) -> int:
    """Return a bit for each block of one file, set within the runs [start, end) of addresses."""
    bits = bytearray(span // 8 + 1)
    for run in runs:
        start = run[0] % span
        end = start + run[1] - run[0]
        first, last = start >> 3, end >> 3
        if first == last:
            bits[first] |= (1 << (end & 7)) - (1 << (start & 7))
        else:
            bits[first] |= 256 - (1 << (start & 7))
            bits[first + 1 : last] = b"\xff" * (last - first - 1)
            bits[last] |= (1 << (end & 7)) - 1
    return int.from_bytes(bits, "little")


def pieces_of(runs: Iterable[Sequence[int]], span: int, piece: int) -> int:
    """Return a bit for each piece of one file that has any address of the runs [start, end)."""
    mask = 0
    for start, end in runs:
        mask |= (2 << (end - 1) % span // piece) - (1 << start % span // piece)
    return mask


def runs_in(mask: int, start: int = 0) -> Iterator[range]:
    """Return the runs of set bits, as addresses of the file that begins at `start`."""
    digits, end = f"0{mask:b}"[::-1], 0
    while (first := digits.find("1", end)) >= 0:
        end = digits.find("0", first)
        yield range(start + first, start + end)


def first_blocks(runs: Iterable[range], count: int) -> Iterator[range]:
    """Yield runs until they have `count` blocks together."""
    for run in runs:
        if count <= 0:
            return
        yield run[:count]
        count -= len(run)
