"""Reading maps as a storage daemon: from its own store, or from a peer."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping, Sequence

from sheepfs.core.errors import ObjectNotFoundError, SheepError, UnreachableError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    describe_oid,
    layer_of,
    map_object,
    pool_of,
    tag_of,
)
from sheepfs.core.pools import describe_pool
from sheepfs.core.runs import set_bits
from sheepfs.core.stored_map import entry_holder, is_named, page_runs, read_pages
from sheepfs.core.wire import Op
from sheepfs.metadata.roots import Roots
from storaged.replica.replica import Replica
from storaged.store.tables import extents_of

log = logging.getLogger(__name__)

CALL_TIMEOUT_S = 10.0


class MapReading:
    """Reads the map objects of any VDI or snapshot."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    async def pages(self, layer: int, maps: int, settled: bool) -> AsyncIterator[tuple[int, bytes]]:
        """Yield (page number, 4 KiB) for all pages that are not empty.

        Args:
            layer: layer id under which the map is stored.
            maps: bit i is set when map object i exists.
            settled: all replicas are equal, so one is read; else those of all sync members are.

        Raises SheepError: no sync member could be read or, if not `settled`, one could not.
        """
        for number in set_bits(maps):
            for copy in self._copies(map_object(layer, number), settled):
                for first, count in await page_runs(copy, layer, number):
                    data = await read_pages(copy, layer, first, count)
                    for i in range(count):
                        yield first + i, data[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE]

    async def names(self, layer: int, maps: int, oid: int, settled: bool) -> bool:
        """Return whether a map names an object: a data object, or a map object of its own.

        Args:
            layer, maps, settled: as for `pages`; if not settled, every sync member must say so.

        Raises SheepError: as `pages`.
        """
        where = entry_holder(layer, maps, oid)
        for copy in [_Copy(self._replica, ())] if where is None else self._copies(where, settled):
            if not await is_named(copy, layer, maps, oid):
                return False
        return True

    async def owner(self, families: Mapping[int, Roots], oid: int) -> Roots | None:
        """Return the family whose maps name an object, if any. Raises as `pages`."""
        layer = layer_of(oid)
        candidates = [roots for roots in families.values() if layer in roots.layers]
        if not candidates:  # After a recovery, a map can name a layer that has no record.
            candidates = [each for key, each in families.items() if tag_of(key) == tag_of(layer)]
        for roots in candidates:
            for root in roots.maps:
                if await self.names(root.map, root.maps, oid, root.settled):
                    return roots
        return None

    def _copies(self, oid: int, settled: bool) -> list[_Copy]:
        sync = self._members(oid)
        sources = [sync] if settled else [(node,) for node in sync]
        return [_Copy(self._replica, nodes) for nodes in sources]

    def _members(self, oid: int) -> tuple[int, ...]:
        if pool_of(oid) not in self._replica.gate.map.pools:
            raise UnreachableError(f"there is no pool of {describe_pool(pool_of(oid))}")
        return self._replica.gate.group_of(oid).sync


class _Copy:
    """`Objects` as any one of some nodes has them."""

    def __init__(self, replica: Replica, nodes: Sequence[int]) -> None:
        self._replica = replica
        self._nodes = nodes

    async def fetch(self, oid: int, offset: int, length: int) -> bytes:
        return await self._ask(oid, Op.READ, offset, length)

    async def extents(self, oid: int) -> bytes:
        return await self._ask(oid, Op.EXTENTS, 0, 0)

    async def _ask(self, oid: int, op: int, offset: int, span: int) -> bytes:
        """Ask one node after the other until one answers."""
        replica = self._replica
        problem: SheepError = ObjectNotFoundError(f"{describe_oid(oid)}: no member can be asked")
        for node in self._nodes:
            try:
                if node == replica.gate.node:
                    if not replica.gate.may_read_map(oid):
                        raise UnreachableError("this node's copy is not known to be current")
                    return await self._read_here(oid, op, offset, span)
                link = replica.peers.link(node)
                _, body = await replica.peers.ask(
                    link, op, oid, offset=offset, span=span, timeout_s=CALL_TIMEOUT_S
                )
                return body
            except SheepError as error:
                problem = error
        raise problem

    async def _read_here(self, oid: int, op: int, offset: int, span: int) -> bytes:
        store = self._replica.store
        if op == Op.EXTENTS:
            return extents_of(await store.table(oid))
        return await store.read(oid, offset, span)
