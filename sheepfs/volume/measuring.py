"""How much data a VDI's map names: what `du` shows.

Always holds:
- Between counts the figure errs upwards: a new object counts as full, and a discard subtracts only
  what its objects are known to have added.
- An object of a frozen layer never changes, so the nodes are asked about it once.
- Other disks are served meanwhile, and an object takes 10 bytes of memory: there may be millions.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    MAP_ENTRIES_PER_BLOCK,
    index_of,
    is_map_object,
    layer_of,
    pool_of,
    pool_of_layer,
)
from sheepfs.core.wire import USAGE
from sheepfs.net.router import Router
from sheepfs.replication.inventory import usage_of
from sheepfs.runtime.turns import Turn
from sheepfs.volume.vdimap import VdiMap

_UNTOLD = 0xFFFF
"""Placeholder block count for an object that no node has reported."""


class _Counted(NamedTuple):
    """A page of the map at the last count, and the blocks of data in each of its objects."""

    page: array[int]
    blocks: array[int]


class UsedSpace:
    """The data of one attached VDI.

    Attributes:
        size_bytes: exact after `count`, if nothing was changed meanwhile.
        asked: about how many objects the last count had to ask.
    """

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self.asked = 0
        self._counted: dict[int, _Counted] = {}
        self._final: set[int] = set()
        """The layers that were frozen at the last count, and whose objects were all reported."""
        self._estimated: dict[int, int] = {}
        """Index -> blocks, of the objects that were added or removed since the last count."""
        self._meanwhile: set[int] = set()
        """Those of them that changed after the latest count began."""

    def add(self, *indexes: int) -> None:
        """Note that the map names new objects."""
        for index in indexes:
            self._estimate(index, BLOCKS_PER_OBJECT)

    def remove(self, *indexes: int) -> None:
        """Note that objects have become holes."""
        for index in indexes:
            self._estimate(index, 0)

    def _estimate(self, index: int, blocks: int) -> None:
        number, entry = divmod(index, MAP_ENTRIES_PER_BLOCK)
        counted = self._counted.get(number)
        before = self._estimated.get(index, counted.blocks[entry] if counted else 0)
        self.size_bytes += (blocks - before) * BLOCK_SIZE
        self._estimated[index] = blocks
        self._meanwhile.add(index)

    async def count(self, vdi_map: VdiMap, router: Router, open_layers: Collection[int]) -> bool:
        """Count the data in all objects that the loaded pages name; one count at a time.

        An object that no node reports counts as full. Where replicas differ, the largest counts.

        Returns:
            False: a node that could not be asked may know better.
        """
        self._meanwhile = set()
        pages: dict[int, array[int]] = {}
        blocks: dict[int, array[int]] = {}
        named: set[int] = set()
        wanted: set[int] = set()
        asked, turn = 0, Turn()
        for number, page in vdi_map.filled_pages():
            if any(page):
                pages[number], blocks[number] = page[:], self._known(number, page)
                named.update(page)
                wanted |= _untold_layers(page, blocks[number])
                asked += blocks[number].count(_UNTOLD)
            await turn.give_way()
        is_sure = not wanted or await _ask(router, wanted, pages, blocks)
        total, final = 0, named.difference(open_layers, () if is_sure else wanted)
        for number, page in pages.items():
            if untold := _untold_layers(page, blocks[number]):
                final -= untold
                is_sure &= all(n.state is not NodeState.DOWN for n in router.map.nodes.values())
                blocks[number] = array("H", (min(n, BLOCKS_PER_OBJECT) for n in blocks[number]))
            total += sum(blocks[number])
            await turn.give_way()
        self._counted = {number: _Counted(page, blocks[number]) for number, page in pages.items()}
        self._final, self.asked, self.size_bytes = final, asked, total * BLOCK_SIZE
        estimated, self._estimated = self._estimated, {}
        for index in list(self._meanwhile):
            self._estimate(index, estimated[index])
        return is_sure

    def _known(self, number: int, page: array[int]) -> array[int]:
        """Return the blocks of a page's objects, or `_UNTOLD` for those that may have changed."""
        last, final = self._counted.get(number), self._final
        if last is None:
            return array("H", [_UNTOLD if layer else 0 for layer in page])
        if last.page == page and final.issuperset(page):
            return last.blocks[:]
        rows = zip(page, last.page, last.blocks, strict=True)
        known = (
            count if layer == former and layer in final else _UNTOLD if layer else 0
            for layer, former, count in rows
        )
        return array("H", known)


async def data_named(vdi_map: VdiMap, router: Router) -> int:
    """Return the bytes of data in all objects that the loaded pages name."""
    space = UsedSpace(0)
    await space.count(vdi_map, router, ())
    return space.size_bytes


async def _ask(
    router: Router,
    layers: Collection[int],
    pages: Mapping[int, array[int]],
    blocks: Mapping[int, array[int]],
) -> bool:
    """Note what the `sync` members have of some layers; return whether all that are up answer."""
    have_answered = True
    cluster_map = router.map
    members = _sync_members(cluster_map, {pool_of_layer(layer) for layer in layers})
    for node in cluster_map.nodes.values():
        if node.state is not NodeState.DOWN and node.id in members:
            is_stale = partial(_is_stale, cluster_map, node.id)
            try:
                async for records in usage_of(router, node.id, layers):
                    _take(records, pages, blocks, is_stale)
            except SheepError:
                have_answered = False  # Other replicas cover most of its objects.
    return have_answered


def _sync_members(cluster_map: ClusterMap, pools: set[int]) -> Collection[int]:
    """Return the nodes whose answers count. The others may be sick, and slow to answer."""
    if not pools <= cluster_map.pools.keys():
        return cluster_map.nodes
    return {node for pool in pools for group in cluster_map.pools[pool] for node in group.sync}


def _is_stale(cluster_map: ClusterMap, node: int, oid: int) -> bool:
    """Return whether a node may have missed a discard: it is resyncing, or has left the group."""
    if pool_of(oid) not in cluster_map.pools:
        return False
    pool, pg = cluster_map.place(oid)
    return node not in cluster_map.pools[pool][pg].sync


def _untold_layers(page: array[int], blocks: array[int]) -> set[int]:
    if _UNTOLD not in blocks:
        return set()
    return {layer for layer, count in zip(page, blocks, strict=True) if count == _UNTOLD}


def _take(
    records: memoryview,
    pages: Mapping[int, array[int]],
    blocks: Mapping[int, array[int]],
    is_stale: Callable[[int], bool],
) -> None:
    """Note how many blocks of data one node has of the objects that the pages name."""
    for oid, _, _, count in USAGE.iter_unpack(records):
        number, entry = divmod(index_of(oid), MAP_ENTRIES_PER_BLOCK)
        page = pages.get(number)
        if page is None or page[entry] != layer_of(oid) or is_map_object(oid):
            continue
        told = blocks[number]
        if (told[entry] == _UNTOLD or told[entry] < count) and not is_stale(oid):
            told[entry] = count
