"""Space accounting, from what the nodes store and what the maps name.

Always holds:
- Nothing is changed. Objects come and go while they are counted: the result is not atomic.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import NamedTuple

import trio

from sheepfs.core.backend import Capacity
from sheepfs.core.errors import MALFORMED, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, MAP_ENTRIES_PER_BLOCK, data_object, map_object
from sheepfs.core.map_page import PAGES_PER_OBJECT, owned, parse_pages
from sheepfs.core.room import Room, hot_rooms, room_of, writable
from sheepfs.core.runs import bit_ranges, set_bits
from sheepfs.core.wire import Op
from sheepfs.metadata.roots import Roots
from sheepfs.net.router import Router
from sheepfs.replication.inventory import take_inventory
from sheepfs.replication.object_reader import ObjectReader

log = logging.getLogger(__name__)

CAPACITY_TIMEOUT_S = 1.0
PAGES_AT_ONCE = 64


async def capacity_of(router: Router, copies: int) -> Capacity:
    """Return how full the cluster is, counted in VDIs of `copies` replicas.

    `copies` is capped at the number of nodes.
    """
    rooms: dict[int, Room] = {}

    async def ask(node: int) -> None:
        link = router.link(node)
        if link is None:
            return
        try:
            rooms[node] = room_of(await link.call_json(Op.STATUS, timeout_s=CAPACITY_TIMEOUT_S))
        except (SheepError, *MALFORMED) as error:
            log.info("node %d did not report its capacity: %s", node, error)

    async with trio.open_nursery() as nursery:
        for node in router.map.nodes:
            nursery.start_soon(ask, node)
    kept = max(1, min(copies, len(router.map.nodes)))
    hot = hot_rooms(router.map, rooms).values()
    return Capacity(
        sum(room.total for room in hot) // kept,
        sum(room.free for room in hot) // kept,
        writable(router.map, copies, rooms),
    )


async def stored_entries(
    reader: ObjectReader, map_layer: int, maps: int
) -> AsyncIterator[tuple[int, int]]:
    """Yield (index, owning layer) of all entries of a stored map, in order.

    Args:
        map_layer: layer id of its map objects.
        maps: bit i is set when map object i exists.

    Raises:
        SheepError: no replica can give a map object.
    """
    for number in set_bits(maps):
        oid = map_object(map_layer, number)
        stored = int.from_bytes(await reader.extents(oid), "little")
        for start, end in bit_ranges(stored):
            for page in range(start, end, PAGES_AT_ONCE):
                count = min(PAGES_AT_ONCE, end - page)
                data = await reader.fetch(oid, page * BLOCK_SIZE, count * BLOCK_SIZE)
                first = (number * PAGES_PER_OBJECT + page) * MAP_ENTRIES_PER_BLOCK
                for entry in owned(parse_pages(data), first):
                    yield entry


class Space(NamedTuple):
    """The space that a VDI or snapshot uses, in bytes of one copy.

    Attributes:
        allocated: data that it can read, holes left out.
        exclusive: what its deletion would give back: nothing else of its family names it.
        shared: the rest of `allocated`.
    """

    allocated: int
    exclusive: int

    @property
    def shared(self) -> int:
        """Data that others of the family have too."""
        return max(0, self.allocated - self.exclusive)


async def space_of(router: Router, roots: Roots, map_layer: int) -> Space:
    """Count the space of the VDI or snapshot whose map is stored under `map_layer`.

    Raises:
        SheepError: a map of the family cannot be read.
    """
    reader = ObjectReader(router, 0)
    named: dict[int, int] = defaultdict(int)
    mine: set[int] = set()
    for root in roots.maps:
        async for index, layer in stored_entries(reader, root.map, root.maps):
            oid = data_object(layer, index)
            named[oid] += 1
            if root.map == map_layer:
                mine.add(oid)
    found = await take_inventory(router, roots.layers)
    allocated = exclusive = 0
    for oid in mine:
        replicas = found.replicas.get(oid)
        if replicas:
            allocated += max(replica.data for replica in replicas)
            if named[oid] == 1:
                exclusive += max(replica.own for replica in replicas)
    return Space(allocated, exclusive)
