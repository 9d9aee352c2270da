"""Reading the maps that the nodes have, whether or not the metadata knows them.

Always holds: only `sync` members count, since an outdated node may have maps that were deleted.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from contextlib import suppress

from sheepfs.admin.repair.later_maps import MapSummary
from sheepfs.core.errors import CorruptError, ObjectNotFoundError, UnreachableError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    MAP_ENTRIES_PER_BLOCK,
    MAP_ENTRY_SIZE,
    OBJECT_SIZE,
    data_object,
    index_of,
    is_map_object,
    layer_of,
)
from sheepfs.core.map_page import parse_pages
from sheepfs.core.runs import set_bits
from sheepfs.core.stored_map import page_runs, read_pages
from sheepfs.core.wire import FLAG_UNCHARGED, USAGE
from sheepfs.net.router import Router
from sheepfs.replication.inventory import usage_of
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.tasks import gather

LINKS_S = 5.0


class MapSurvey:
    """The stored maps of a cluster.

    Attributes:
        stored: each map's layer -> a bit for each of its map objects.
        with_data: the layers that have data objects.
    """

    def __init__(self, router: Router) -> None:
        self._router = router
        self._reader = ObjectReader(router, 0)
        self._reader.compares = True  # The disks' last holders may have crashed.
        self._unsettled: set[int] = set()
        self.stored: dict[int, int] = {}
        self.with_data: set[int] = set()

    async def list_maps(self) -> None:
        """Fill `stored`. Raises SheepError: a group has no member, or a member does not answer."""
        await self._router.wait_links(LINKS_S)
        cluster_map = self._router.map
        members = {group.sync for groups in cluster_map.used_pools.values() for group in groups}
        if cluster_map.awaits_saved_maps or not all(members):
            raise UnreachableError(
                "some data is not served yet: `sheepctl cluster status` says which nodes it needs"
            )
        versions: dict[int, list[int]] = defaultdict(list)

        async def ask(node: int) -> None:
            async for rows in usage_of(self._router, node, (), FLAG_UNCHARGED):
                for oid, version, _, _ in USAGE.iter_unpack(rows):
                    if not is_map_object(oid):
                        self.with_data.add(layer_of(oid))
                    elif node in cluster_map.group(oid).sync:
                        versions[oid].append(version)

        await gather(ask, sorted(set[int]().union(*members)))
        for oid, found in versions.items():
            layer = layer_of(oid)
            self.stored[layer] = self.stored.get(layer, 0) | 1 << index_of(oid)
            if found.count(found[0]) < len(cluster_map.group(oid).sync):
                self._unsettled.add(layer)

    async def read(self, layer: int, recorded: int = 0) -> MapSummary:
        """Read a map, including the map objects that its record names. Raises SheepError."""
        maps = recorded | self.stored.get(layer, 0)
        layers: set[int] = set()
        objects = last = 0
        digest = hashlib.sha256()
        for number in set_bits(maps):
            for first, count in await page_runs(self._reader, layer, number):
                data = await read_pages(self._reader, layer, first, count)
                # No loop over the entries: hourly snapshots of large disks have many millions.
                if owners := list(filter(None, parse_pages(data))):
                    layers.update(owners)
                    digest.update(_numbered_pages(first, data))
                    objects += len(owners)
                    within = (len(data.rstrip(b"\0")) - 1) // MAP_ENTRY_SIZE
                    last = data_object(owners[-1], first * MAP_ENTRIES_PER_BLOCK + within)
        is_settled = layer not in self._unsettled
        return MapSummary(
            layer, maps, frozenset(layers), objects, last, is_settled, digest.digest()
        )

    async def size_for(self, summary: MapSummary, size: int) -> int:
        """Return `size` if a map has no data beyond it, and else the end of its last object."""
        end = (index_of(summary.last) + 1) * OBJECT_SIZE if summary.last else 0
        beyond = end - size
        if 0 < beyond < OBJECT_SIZE:
            tail = b""
            with suppress(CorruptError, ObjectNotFoundError):  # No size would bring that back.
                tail = await self._reader.fetch(summary.last, OBJECT_SIZE - beyond, beyond)
            if tail.count(0) == len(tail):
                return size
        return max(size, end)


def _numbered_pages(first: int, data: bytes | bytearray) -> bytes:
    """Return the pages that have entries. A copy of a map may leave out the empty ones."""
    pages = (data[at : at + BLOCK_SIZE] for at in range(0, len(data), BLOCK_SIZE))
    return b"".join(
        b"%d:%b" % (number, bytes(page))
        for number, page in enumerate(pages, first)
        if page.strip(b"\0")
    )
