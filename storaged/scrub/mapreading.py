"""Reading maps as a storage daemon: from its own store, or from a peer."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping, Sequence

from sheepfs.core.errors import ObjectNotFoundError, ProtocolError, SheepError, UnreachableError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    MAP_ENTRIES_PER_OBJECT,
    MAP_ENTRY_SIZE,
    describe_oid,
    index_of,
    is_map_object,
    layer_of,
    map_object,
    pool_of,
)
from sheepfs.core.map_page import PAGES_PER_OBJECT
from sheepfs.core.runs import ranges
from sheepfs.core.wire import Op
from sheepfs.metadata.roots import Roots
from storaged.replica.replica import Replica
from storaged.store.format import blocks_in

log = logging.getLogger(__name__)

CALL_TIMEOUT_S = 10.0
PAGES_AT_ONCE = 64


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
        for index in range(maps.bit_length()):
            if not maps >> index & 1:
                continue
            oid = map_object(layer, index)
            sync = self._members(oid)
            for nodes in [sync] if settled else [(node,) for node in sync]:
                async for number, page in self._pages_of(oid, nodes):
                    yield index * PAGES_PER_OBJECT + number, page

    async def names(self, layer: int, maps: int, oid: int, settled: bool) -> bool:
        """Return whether a map names an object: a data object, or a map object of its own.

        Args:
            layer, maps, settled: as for `pages`; if not settled, every sync member must say so.

        Raises SheepError: as `pages`.
        """
        index = index_of(oid)
        if is_map_object(oid):
            return layer_of(oid) == layer and bool(maps >> index & 1)
        number, entry = divmod(index, MAP_ENTRIES_PER_OBJECT)
        if not maps >> number & 1:
            return False
        where = map_object(layer, number)
        sync = self._members(where)
        for nodes in [sync] if settled else [(node,) for node in sync]:
            data = await self._ask(nodes, where, Op.READ, entry * MAP_ENTRY_SIZE, MAP_ENTRY_SIZE)
            if int.from_bytes(data, "little") != layer_of(oid):
                return False
        return True

    async def owner(self, families: Mapping[int, Roots], oid: int) -> Roots | None:
        """Return the family whose maps name an object, if any. Raises as `pages`."""
        layer = layer_of(oid)
        for roots in families.values():
            if layer in roots.layers:
                for root in roots.maps:
                    if await self.names(root.map, root.maps, oid, root.settled):
                        return roots
        return None

    async def version(self, oid: int) -> int:
        """Return a map object's lowest version among the sync members; 0: unknown.

        Raises SheepError: one cannot be asked.
        """
        replica, versions = self._replica, []
        for node in self._members(oid):
            if node == replica.gate.node:
                versions.append(replica.local.version(oid))
            else:
                header, _ = await replica.peers.ask(replica.peers.link(node), Op.STAT, oid)
                versions.append(header.version)
        return min(versions, default=0)

    async def _pages_of(self, oid: int, nodes: Sequence[int]) -> AsyncIterator[tuple[int, bytes]]:
        stored = blocks_in(await self._ask(nodes, oid, Op.EXTENTS, 0, 0))
        for start, end in ranges(stored):
            for first in range(start, end, PAGES_AT_ONCE):
                count = min(PAGES_AT_ONCE, end - first)
                data = await self._ask(nodes, oid, Op.READ, first * BLOCK_SIZE, count * BLOCK_SIZE)
                if len(data) != count * BLOCK_SIZE:
                    raise ProtocolError(f"{describe_oid(oid)}: {len(data)} bytes of {count} pages")
                for i in range(count):
                    yield first + i, data[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE]

    def _members(self, oid: int) -> tuple[int, ...]:
        if pool_of(oid) not in self._replica.gate.map.pools:
            raise UnreachableError(f"there is no pool of {pool_of(oid)} copies")
        return self._replica.gate.group_of(oid).sync

    async def _ask(self, nodes: Sequence[int], oid: int, op: int, offset: int, span: int) -> bytes:
        """Ask one node after the other until one answers."""
        replica = self._replica
        problem: SheepError = ObjectNotFoundError(f"{describe_oid(oid)}: no member can be asked")
        for node in nodes:
            try:
                if node == replica.gate.node:
                    if not replica.gate.may_read_map(oid):
                        raise UnreachableError("this node's copy is not known to be current")
                    await replica.trust.resolve(oid)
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
        engine = self._replica.local.engine
        if op == Op.EXTENTS:
            return await engine.extents(oid)
        found = await engine.read(oid, offset, span)
        return b"".join(found or ())
