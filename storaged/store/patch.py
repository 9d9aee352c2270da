"""The difference between two copies of an object, and the patch that resyncs one of them.

Its parts on the wire, in this order: three bitmaps (blocks that differ; of these, the zero ones;
blocks that are damaged at the source), the checksums of the damaged blocks, the data of those that
differ and are not zero.

Always holds:
- A damaged block comes without data, but with the checksum it should have. So reading it fails on
  the patched copy too, instead of returning wrong data (I11).
- Only release 64228979 sends data with a damaged block: a tagged one (sheepfs.core.withheld).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from sheepfs.core.errors import CorruptError, ProtocolError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.core.runs import ranges
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import is_tagged
from storaged.store.format import BITMAP_SIZE, SUMS, bitmap, block_sums, blocks_in
from storaged.store.rows import HEADROOM, Extract

_ALL = SUMS[BLOCKS_PER_OBJECT]
_BITMAPS_SIZE = 3 * BITMAP_SIZE
_SUM_SIZE = 8


class Difference(NamedTuple):
    """What a source has that another copy does not.

    Attributes:
        differs: blocks to change, ascending; of these, `zero` are zeros and the others in `blocks`.
        damaged: checksums of blocks that differ and cannot be read at the source.
        buffer: the `Extract.buffer` that `blocks` lie in, if any. Then `encode` copies no data.
    """

    version: int
    lineage: int
    differs: Sequence[int]
    zero: Sequence[int]
    damaged: Mapping[int, int]
    blocks: Sequence[Buffer]
    buffer: memoryview | None = None

    @classmethod
    def of(cls, extract: Extract) -> Difference:
        """Return the difference that consists of these good blocks."""
        stat, blocks, holes, buffer = extract
        return cls(stat.version, stat.lineage, blocks, holes, {}, [buffer[HEADROOM:]], buffer)

    def encode(self) -> Buffer:
        """Return the payload of a reply to PULL."""
        bitmaps = map(bitmap, (self.differs, self.zero, self.damaged))
        if self.buffer is not None:
            self.buffer[:HEADROOM] = b"".join(bitmaps)
            return self.buffer
        sums = SUMS[len(self.damaged)].pack(*(self.damaged[i] for i in sorted(self.damaged)))
        return b"".join((*bitmaps, sums, *self.blocks))


class Patch(NamedTuple):
    """A verified difference, ready to apply: the new table and the blocks to write.

    Attributes:
        differs: all blocks that change.
        steps: what to do, in this order: (first block, end, their data or None for a hole).
        damaged: some blocks had no good copy at the source, and have none after this.
        origins: the layer that wrote each block, or the pack of one that is not sent; empty if
            they are not known.
    """

    version: int
    lineage: int
    table: bytes
    differs: frozenset[int]
    steps: Sequence[tuple[int, int, memoryview | None]]
    damaged: bool
    origins: Sequence[int] = ()

    @property
    def size(self) -> int:
        """Bytes to write."""
        return sum(len(data) for _, _, data in self.steps if data is not None)

    def content(self) -> dict[int, memoryview | None]:
        """Return the data of each block that is written; None for a hole."""
        return {
            i: data and data[(i - start) * BLOCK_SIZE : (i - start + 1) * BLOCK_SIZE]
            for start, end, data in self.steps
            for i in range(start, end)
        }


class PatchBuilder:
    """Validates a source's replies one by one, and builds the patch.

    A later piece replaces what an earlier one said of the same blocks. `digests`: checksums of
    the blocks that the copy has.
    """

    def __init__(self, digests: bytes) -> None:
        self._sums = list(_ALL.unpack(digests))
        self._changed: set[int] = set()
        self._damaged: set[int] = set()
        self._steps: list[tuple[int, int, memoryview | None]] = []

    @property
    def digests(self) -> bytes:
        """Checksums of the blocks that the copy will have."""
        return _ALL.pack(*self._sums)

    @property
    def changed(self) -> AbstractSet[int]:
        """Blocks that a source has sent, or said to be zeros."""
        return self._changed

    def add(self, piece: Buffer, *, keep_good: bool = False) -> None:
        """Take the payload of a reply to PULL. Hashes: 40 us for each 256 KiB.

        `keep_good`: it is from another source, whose damage does not void what was received.

        Raises:
            ProtocolError: it is inconsistent, in itself or with earlier pieces.
            CorruptError: a block that was sent as data is all zeros.
        """
        found = _decode(piece)
        if keep_good:
            damaged = {i: value for i, value in found.damaged.items() if i not in self._changed}
            found = found._replace(damaged=damaged)
        sums = self._sums
        self._changed.update(found.differs)
        for i in found.zero:
            sums[i] = 0
        zeros = set(found.zero)
        filled = [i for i in found.differs if i not in zeros] if zeros else found.differs
        data = memoryview(found.blocks[0])
        if not all(received := block_sums(data)):
            raise CorruptError("a patch with an undeclared block of zeros")
        last = 0
        for start, end in ranges(filled):
            first, last = last, last + end - start
            sums[start:end] = received[first:last]
            self._steps.append((start, end, data[first * BLOCK_SIZE : last * BLOCK_SIZE]))
        if self._damaged:
            self._damaged.difference_update(found.differs)
        for i, value in found.damaged.items():
            self._damaged.add(i)
            sums[i] = value
        self._steps += [(start, end, None) for start, end in ranges(found.zero)]

    def patch(self, version: int, lineage: int) -> Patch:
        """Return the patch, which makes a copy of that version."""
        return Patch(
            version,
            lineage,
            self.digests,
            frozenset(self._changed),
            self._steps,
            bool(self._damaged),
        )


def _decode(piece: Buffer) -> Difference:
    """Read a reply to PULL; its data is one buffer (ProtocolError)."""
    view = memoryview(piece)
    if len(view) < _BITMAPS_SIZE:
        raise ProtocolError("a patch without its bitmaps")
    differs, zero, damaged = (
        blocks_in(view[at : at + BITMAP_SIZE]) for at in range(0, _BITMAPS_SIZE, BITMAP_SIZE)
    )
    start = _BITMAPS_SIZE + _SUM_SIZE * len(damaged)
    filled = len(differs) - len(zero)
    if (zero and set(zero).difference(differs)) or len(view) != start + filled * BLOCK_SIZE:
        raise ProtocolError("a patch whose data does not fit its bitmaps")
    sums = SUMS[len(damaged)].unpack_from(view, _BITMAPS_SIZE)
    if 0 in sums:
        raise ProtocolError("a patch with a damaged block of zeros")
    named = dict(zip(damaged, sums, strict=True))
    if named and not all(is_tagged(named[i]) for i in named.keys() & differs):
        raise ProtocolError("a patch with a block that is both sent and damaged")
    return Difference(0, 0, differs, zero, named, [view[start:]])
