"""Reading the edges of a batch of misaligned writes together, before the batch is applied.

storaged/store/segments/edges.py says what an edge is, and uses the blocks that are read here.

Always holds: these reads only save time. An edge that cannot be read is left out, and its write
finds out why.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.wire import MAX_READS, READS_ROW
from storaged.replica.block_loader import BlockLoader
from storaged.store.fast_path import Edge, FastPath, LoadedEdges, Missing, Range

_DUMMY_GROUP = 0, 0
"""Stands in for each edge's (pool, group), so that `place_finder` accepts all of them. No client
gets these blocks, and the writes pass the gate later."""


def edges_of(writes: Iterable[Range]) -> list[Edge]:
    """Return the blocks that writes cover only in part."""
    return [
        (oid, at // BLOCK_SIZE)
        for oid, offset, length in writes
        for at in (offset, offset + length)
        if at % BLOCK_SIZE and at < OBJECT_SIZE
    ]


class EdgeReads:
    """Finds edges in the store's files, and has them read."""

    def __init__(self, fast: FastPath, loader: BlockLoader) -> None:
        self._fast = fast
        self._loader = loader

    def load(self, edges: Sequence[Edge], loaded: LoadedEdges, done: Callable[[], None]) -> None:
        """Add edges to `loaded`, and then call `done`, now or later."""

        def deliver(blocks: dict[int, memoryview], has_waited: bool) -> None:
            loaded.update({edges[row]: block for row, block in blocks.items()})
            if has_waited:
                self._fast.write_misses.note()
            done()

        self._loader.load(self._places(edges), deliver)

    def lacks_pages(self, edges: Sequence[Edge]) -> bool:
        """Return whether the cache lacks a page that leads to one of the edges."""
        missing: Missing = {}
        self._places(edges, missing)
        return bool(missing)

    def _places(self, edges: Sequence[Edge], missing: Missing | None = None) -> bytes:
        find_places = self._fast.place_finder((_DUMMY_GROUP,), missing)
        rows = [READS_ROW.pack(oid, *_DUMMY_GROUP, block * BLOCK_SIZE) for oid, block in edges]
        places = [
            find_places(b"".join(rows[first : first + MAX_READS]))[0]
            for first in range(0, len(rows), MAX_READS)
        ]
        return b"".join(places)
