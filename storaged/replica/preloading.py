"""Reading the pages that a frame's requests lack together, before the frame is carried out.

Otherwise each of those requests would leave its batch, to wait for a thread on its own. A page of
the index names the next one, so the pages are read in *rounds*, one for each level.

Always holds:
- These reads only save time. The frame is checked and carried out afterwards, like any other.
- A page that cannot be read ends the rounds. The store then turns to its second copy.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import trio

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.net.disk_queues import Preload
from storaged.replica.block_loader import BlockLoader
from storaged.replica.edge_reads import EdgeReads, edges_of
from storaged.replica.local import Local
from storaged.store.fast_path import LoadedEdges, Missing, Range

MOST_ROUNDS = 6
"""Enough for the tallest index. Without a limit, a cache that is too small would cause a loop."""


class Preloader:
    """Fills the cache of one store."""

    def __init__(self, local: Local, nursery: trio.Nursery) -> None:
        self._fast = local.store.fast
        self._pages = self._fast.cold_pages
        self._loader = BlockLoader(local, nursery)
        self._edge_reads = EdgeReads(self._fast, self._loader)

    def load_pages(self, missing: Missing, rounds: int, done: Callable[[int, bool], None]) -> None:
        """Make one of a frame's remaining `rounds`, and call `done`, now or later.

        `done` gets how many more rounds are worth making, and whether this one needed the drive.
        """

        def keep(pages: dict[int, memoryview], has_waited: bool) -> None:
            for row, (reference, decode) in enumerate(missing.items()):
                if row in pages:
                    self._pages.keep(reference, bytes(pages[row]), decode)
            # Pages of slots have no decoder, and lead to no further page.
            goes_on = len(pages) == len(missing) and any(missing.values())
            done(rounds - 1 if goes_on else 0, has_waited)

        self._loader.load(b"".join(map(self._pages.place, missing)), keep)

    def for_writes(self, writes: Sequence[Range]) -> Preload | None:
        """Return how to read the pages and then the edges of small writes, if they need any."""
        edges = edges_of(writes)
        # Misaligned writes mostly lack only their edges, which is far cheaper to check.
        is_warm = len(edges) == 2 * len(writes) and not self._edge_reads.lacks_pages(edges)
        missing = {} if is_warm else self._pages.of_writes(writes)
        if not (missing or edges):
            return None
        loaded: LoadedEdges = {}

        def start(done: Callable[[], None]) -> None:
            then = partial(self._edge_reads.load, edges, loaded, done) if edges else done
            self._load_for_writes(writes, missing, MOST_ROUNDS, then)

        held_bytes = BLOCK_SIZE * (len(missing) + len(edges))
        return Preload(held_bytes, start, partial(self._fast.edges.apply_with, loaded))

    def _load_for_writes(
        self, writes: Sequence[Range], missing: Missing, rounds: int, done: Callable[[], None]
    ) -> None:
        def go_on(rounds_left: int, has_waited: bool) -> None:
            if has_waited:
                self._fast.write_misses.note()
            further = self._pages.of_writes(writes) if rounds_left else {}
            self._load_for_writes(writes, further, rounds_left, done)

        if missing:
            self.load_pages(missing, rounds, go_on)
        else:
            done()
