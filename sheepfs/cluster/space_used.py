"""Space accounting, from what the nodes store and what the maps name.

Always holds:
- Nothing is changed. Objects come and go while they are counted: the result is not atomic.
"""

from __future__ import annotations

import logging
from array import array
from collections import Counter, defaultdict
from collections.abc import Collection
from typing import Any, NamedTuple

import trio

from sheepfs.cluster.exclusive_blocks import exclusive_blocks
from sheepfs.core.backend import Capacity
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import MALFORMED, ObjectNotFoundError, SheepError, UnreachableError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    data_object,
    describe_oid,
    layer_of,
    map_object,
    pool_of_layer,
)
from sheepfs.core.pools import copies_in
from sheepfs.core.room import Room, portions, room_of, rooms_of_pool, writable
from sheepfs.core.runs import set_bits
from sheepfs.core.stored_map import stored_entries
from sheepfs.core.wire import FLAG_UNCHARGED, Op
from sheepfs.metadata.roots import Roots
from sheepfs.net.router import Router
from sheepfs.replication.inventory import Inventory, take_inventory
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.tasks import for_each
from sheepfs.runtime.turns import Turn, in_turns

log = logging.getLogger(__name__)

CAPACITY_TIMEOUT_S = 1.0
LINKS_TIMEOUT_S = 2.0
TABLES_AT_ONCE = 8
TABLE_TIMEOUT_S = 30.0
_SEVERAL = 0
"""In place of the one map that names an object."""


async def capacity_of(router: Router, copies: int, leader: int = 0) -> Capacity:
    """Return how full the drives of the pool `copies` are, counted in its VDIs.

    Copies are capped at the number of nodes, and those that are missing while nodes are down do not
    count. Only the nodes are asked that the `leader` has no figures of.
    """
    rooms = await _rooms_known_to(router, leader)
    statuses: dict[int, dict[str, Any]] = {}

    async def ask(node: int) -> None:
        link = router.link(node)
        if link is None:
            return
        try:
            status = await link.call_json(Op.STATUS, timeout_s=CAPACITY_TIMEOUT_S)
            statuses[node] = status | room_of(status)._asdict()
        except (SheepError, *MALFORMED) as error:
            log.info("node %d did not report its capacity: %s", node, error)

    async with trio.open_nursery() as nursery:
        for node in router.map.nodes:
            if node not in rooms:
                nursery.start_soon(ask, node)
    rooms |= portions(statuses)
    kept: float = max(1, min(copies_in(copies), len(router.map.nodes)))
    up = {n for n, node in router.map.nodes.items() if node.state is not NodeState.DOWN}
    if len(up) < len(router.map.nodes) and (groups := router.map.pools.get(copies)):
        rooms = {n: room for n, room in rooms.items() if n in up}
        kept = max(1, min(kept, sum(len(group.members) for group in groups) / len(groups)))
    hot = rooms_of_pool(router.map, copies, rooms).values()
    return Capacity(
        int(sum(room.total for room in hot) // kept),
        int(sum(room.free for room in hot) // kept),
        writable(router.map, copies, rooms),
    )


async def _rooms_known_to(router: Router, leader: int) -> dict[int, Room]:
    if link := router.link(leader):
        try:
            told = await link.call_json(Op.STATUS, {"rooms": True}, timeout_s=CAPACITY_TIMEOUT_S)
            rows = (map(int, row) for row in told["rooms"])
            return {n: Room(total, free) for n, total, free in rows if n in router.map.nodes}
        except (SheepError, *MALFORMED) as error:
            log.info("the leader did not report the capacity: %s", error)
    return {}


class Space(NamedTuple):
    """The space that a VDI or snapshot uses, in bytes of one copy.

    Attributes:
        allocated: data that it can read, holes left out.
        exclusive: what its deletion would give back: nothing else of its family reads it.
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
        SheepError: see `spaces_of`.
    """
    return (await spaces_of(router, roots, {map_layer}))[map_layer]


async def spaces_of(router: Router, roots: Roots, maps: Collection[int]) -> dict[int, Space]:
    """Count the space of some VDIs or snapshots of one family, by the layers of their maps.

    Raises:
        SheepError: a map or a checksum table of the family cannot be read.
    """
    await router.wait_links(LINKS_TIMEOUT_S)  # A new connection has only its first link.
    count = _FamilyCount(router, roots, set(maps))
    await for_each(count.compare, await count.read_maps(), TABLES_AT_ONCE)
    return {
        each: Space(count.allocated[each], min(count.exclusive[each], count.allocated[each]))
        for each in maps
    }


class _FamilyCount:
    """Bytes by map. Tables are fetched only where maps and inventory leave the answer open."""

    def __init__(self, router: Router, roots: Roots, maps: set[int]) -> None:
        self.allocated: Counter[int] = Counter()
        self.exclusive: Counter[int] = Counter()
        self._router, self._roots, self._maps = router, roots, maps
        self._replicas = Inventory().replicas
        self._reader = ObjectReader(router, 0)
        self._turn = Turn()

    async def read_maps(self) -> Collection[dict[int, int]]:
        """Return the sets of objects that can share blocks, as object -> the map that names it."""
        related: dict[tuple[int, int], dict[int, int]] = defaultdict(dict)
        counted: dict[int, array[int]] = {each: array("Q") for each in self._maps}
        layers: set[int] = set()
        for root in self._roots.maps:
            for number in set_bits(root.maps):
                self._check_reachable(map_object(root.map, number))
            async for index, layer in stored_entries(self._reader, root.map, root.maps):
                oid, named = data_object(layer, index), related[pool_of_layer(layer), index]
                named[oid] = _SEVERAL if oid in named else root.map
                if root.map in self._maps:
                    counted[root.map].append(oid)
                    layers.add(layer)
        if layers:
            self._replicas = (await take_inventory(self._router, layers, FLAG_UNCHARGED)).replicas
        for each, oids in counted.items():
            self.allocated[each] = sum(await in_turns(self._data, oids))
        return related.values()

    async def compare(self, named: dict[int, int]) -> None:
        """Count the exclusive bytes in one set of `read_maps`."""
        await self._turn.give_way()
        unsure: dict[int, int] = {}
        for oid, root in named.items():
            if root in self._maps:
                data = self._data(oid)
                known = data if len(named) == 1 else self._written(oid)
                if known >= data:
                    self.exclusive[root] += data
                else:
                    unsure[oid] = known // BLOCK_SIZE
        if unsure:
            counts = await exclusive_blocks(self._sums, unsure, named.keys() - unsure.keys())
            for oid, blocks in counts.items():
                self.exclusive[named[oid]] += blocks * BLOCK_SIZE

    def _data(self, oid: int) -> int:
        if replicas := self._replicas.get(oid):
            sizes = {replica.data for replica in replicas}
            if len(sizes) > 1:  # A node that is not in sync may have missed a discard.
                sync = self._router.map.group(oid).sync
                sizes = {replica.data for replica in replicas if replica.node in sync} or sizes
            return max(sizes)
        self._check_reachable(oid)
        return 0

    def _written(self, oid: int) -> int:
        """Return the bytes that an object of an open layer holds itself: it has no heirs."""
        replicas = self._replicas.get(oid, ()) if layer_of(oid) in self._roots.open else ()
        return min((replica.own for replica in replicas), default=0)

    async def _sums(self, oid: int) -> bytes:
        self._check_reachable(oid)
        with trio.move_on_after(TABLE_TIMEOUT_S):
            try:
                return await self._reader.sums(oid)
            except ObjectNotFoundError:  # Discarded since its map was read.
                return bytes(8 * BLOCKS_PER_OBJECT)
        raise UnreachableError(f"{describe_oid(oid)}: no node answers")

    def _check_reachable(self, oid: int) -> None:
        """A read would wait for the nodes to return."""
        if not any(map(self._router.link, self._router.map.group(oid).sync)):
            raise UnreachableError(f"{describe_oid(oid)}: no node that has it can be reached")
