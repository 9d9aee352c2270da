"""The versions of objects that a holder has no state of: 8 bytes each, learned in bulk.

Always holds:
- A version is here only if all `sync` members had it, with one lineage: they listed it so under the
  current map, or the holder evicted a state that was equal and flushed. That is what STAT proves.
- An object's state overrules this table, and is kept for as long as the replicas may differ.
- A write still names the version. A member with another one refuses it, which causes a resync.
- Listing follows use: one piece of a group for `MISSES` objects that had to be asked for (I16).
"""

from __future__ import annotations

import logging
from array import array

import trio

from sheepfs.core.errors import SheepError
from sheepfs.net.link import Link
from sheepfs.net.object_lists import list_piece
from sheepfs.net.router import Router
from sheepfs.replication.object_writes import Group

log = logging.getLogger(__name__)

MISSES = 4
PAGE_OBJECTS = 512
MOST_PAGES = 4096
"""16 MiB, for 8 TiB of one layer."""
MOST_LISTS = 16_384
PARALLEL_LISTS = 4

_List = tuple[int, Group]
"""A layer's objects in a group."""


class Versions:
    """The table of one attach."""

    def __init__(self, router: Router, nursery: trio.Nursery) -> None:
        self._router = router
        self._nursery = nursery
        self._listing: set[_List] = set()
        self.clear()

    def clear(self) -> None:
        """Forget all versions, and ignore the lists that are under way."""
        self._pages: dict[int, array[int]] = {}
        self._misses: dict[_List, int] = {}
        self._next: dict[_List, int | None] = {}
        """The least id of each list's next piece; None: there is none."""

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

    def missed(self, layer: int, group: Group) -> None:
        """A write has to ask for a version; if that is frequent, list the object's neighbours."""
        if len(self._misses) >= MOST_LISTS:
            self._misses, self._next = {}, {}
        key = layer, group
        misses = self._misses[key] = self._misses.get(key, 0) + 1
        least = self._next.get(key, 0)
        is_free = key not in self._listing and len(self._listing) < PARALLEL_LISTS
        if misses >= MISSES and least is not None and is_free:
            self._misses[key] = 0
            self._listing.add(key)
            self._nursery.start_soon(self._list, key, least)

    async def _list(self, key: _List, least: int) -> None:
        (layer, (pool, pg)), pages, epoch = key, self._pages, self._router.map.epoch
        try:
            pieces = [
                await list_piece(link, pool, pg, epoch, least=least, layer=layer)
                for link in self._members(pool, pg)
            ]
        except SheepError as error:
            log.debug("group %d of pool %d is not listed: %s", pg, pool, error)
            return
        finally:
            self._listing.remove(key)
        if pieces and pages is self._pages:
            copies = [
                {(row.oid, row.version, row.lineage) for row in rows if not row.damaged}
                for rows, _ in pieces
            ]
            self.note({oid: version for oid, version, _ in set.intersection(*copies)})
            self._next[key] = min((end for _, end in pieces if end is not None), default=None)

    def _members(self, pool: int, pg: int) -> list[Link]:
        """Return the links to all members; none while the group is recovering."""
        cluster_map = self._router.map
        group = cluster_map.pools[pool][pg]
        links = [link for node in group.sync if (link := self._router.link(node))]
        is_settled = cluster_map.writable(pool, pg) and (pool, pg) not in cluster_map.unwritten
        return links if is_settled and len(links) == len(group.members) else []
