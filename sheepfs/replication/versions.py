"""The versions of objects that a holder has no state of: 8 bytes each, learned in bulk.

Always holds:
- A version is here only if all `sync` members had it, with one lineage: they said so under the
  current map, or the holder evicted a state that was equal and flushed.
- An object's state overrules this table, and is kept for as long as the replicas may differ.
- A write still names the version. A member with another one refuses it, which causes a resync.
- Listing follows use: a *run* of consecutive objects is listed only after `MISSES` of them had to
  be asked for, and once for each map (I16).
"""

from __future__ import annotations

from array import array
from collections.abc import Awaitable, Callable, Sequence

import trio

from sheepfs.core.wire import MOST_STAT_IDS
from sheepfs.net.router import Router

RUN_OBJECTS = MOST_STAT_IDS
MISSES = 4
PAGE_OBJECTS = 512
MOST_PAGES = 4096
"""16 MiB, for 8 TiB of one layer."""
MOST_RUNS = 16_384
PARALLEL_LISTS = 4
_USUAL_COPIES = 3

FindEqual = Callable[[Sequence[int]], Awaitable[dict[int, int]]]
"""See `Resyncer.find_equal`."""


class Versions:
    """The table of one attach."""

    def __init__(self, router: Router, nursery: trio.Nursery) -> None:
        self._router = router
        self._nursery = nursery
        self._listing = 0
        self.clear()

    def clear(self) -> None:
        """Forget all versions, and ignore the lists that are under way."""
        self._pages: dict[int, array[int]] = {}
        self._misses: dict[int, int | None] = {}
        """By run; None once it was listed."""

    def get(self, oid: int) -> int:
        """Return an object's version; 0 if it is not known."""
        page = self._pages.get(oid // PAGE_OBJECTS)
        return 0 if page is None else page[oid % PAGE_OBJECTS]

    def note(self, versions: dict[int, int]) -> None:
        """Keep object id -> version, as far as there is room."""
        pages = self._pages
        for oid, version in versions.items():
            number, entry = divmod(oid, PAGE_OBJECTS)
            if number not in pages:
                if len(pages) >= MOST_PAGES:
                    del pages[next(iter(pages))]
                pages[number] = array("Q", bytes(8 * PAGE_OBJECTS))
            # A list may be older than a write.
            pages[number][entry] = max(pages[number][entry], version)

    def drop(self, oid: int) -> None:
        """Forget an object's version."""
        if page := self._pages.get(oid // PAGE_OBJECTS):
            page[oid % PAGE_OBJECTS] = 0

    def missed(self, oid: int, find_equal: FindEqual) -> None:
        """A write has to ask for a version; if that is frequent, list the object's neighbours."""
        if len(self._misses) >= MOST_RUNS:
            self._misses = {}
        run = oid // RUN_OBJECTS
        if (misses := self._misses.get(run, 0)) is None:
            return
        self._misses[run] = misses = misses + 1
        # A list takes a request to each node, so it pays off later in a large cluster.
        enough = max(MISSES, len(self._router.map.nodes) // _USUAL_COPIES)
        if misses >= enough and self._listing < PARALLEL_LISTS:
            self._misses[run] = None
            self._listing += 1
            self._nursery.start_soon(self._list, run, find_equal)

    async def _list(self, run: int, find_equal: FindEqual) -> None:
        pages, cluster_map = self._pages, self._router.map
        oids: Sequence[int] = range(run * RUN_OBJECTS, (run + 1) * RUN_OBJECTS)
        if cluster_map.unwritten:  # Asking would put these groups in use.
            oids = [oid for oid in oids if cluster_map.place(oid) not in cluster_map.unwritten]
        try:
            found = await find_equal(oids)
        finally:
            self._listing -= 1
        if pages is self._pages:
            self.note(found)
