"""How much data a VDI's map names: what `du` shows.

Always holds:
- Other disks are served meanwhile, and an object takes 10 bytes of memory: there may be millions.
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping
from contextlib import suppress

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    MAP_ENTRIES_PER_BLOCK,
    index_of,
    is_map_object,
    layer_of,
)
from sheepfs.core.wire import USAGE
from sheepfs.net.router import Router
from sheepfs.replication.inventory import usage_of
from sheepfs.turns import Turn
from sheepfs.volume.vdimap import VdiMap

_UNTOLD = 0xFFFF
"""Placeholder block count for an object that no node has reported."""


async def data_named(vdi_map: VdiMap, router: Router) -> int:
    """Return the bytes of data in all objects that the loaded pages name.

    An object that no node reports counts as full. Where replicas differ, the largest counts.
    """
    turn = Turn()
    pages: dict[int, array[int]] = {}
    layers: set[int] = set()
    for number, page in list(vdi_map.pages.items()):
        if any(page):
            pages[number] = page[:]
            layers.update(page)
        await turn.give_way()
    blocks = {number: array("H", [_UNTOLD]) * MAP_ENTRIES_PER_BLOCK for number in pages}
    for node in list(router.map.nodes.values()) if pages else ():
        if node.state is not NodeState.DOWN:
            # Other replicas cover most objects of a node that cannot be asked.
            with suppress(SheepError):
                async for records in usage_of(router, node.id, layers - {0}):
                    _take(records, pages, blocks)
    total = 0
    for number, page in pages.items():
        for layer, count in zip(page, blocks[number], strict=True):
            if layer:
                total += BLOCKS_PER_OBJECT if count == _UNTOLD else count
        await turn.give_way()
    return total * BLOCK_SIZE


def _take(
    records: memoryview, pages: Mapping[int, array[int]], blocks: Mapping[int, array[int]]
) -> None:
    """Note how many blocks of data one node has of the objects that the pages name."""
    for oid, _, _, count in USAGE.iter_unpack(records):
        number, entry = divmod(index_of(oid), MAP_ENTRIES_PER_BLOCK)
        page = pages.get(number)
        if page is None or page[entry] != layer_of(oid) or is_map_object(oid):
            continue
        told = blocks[number]
        if told[entry] == _UNTOLD or told[entry] < count:
            told[entry] = count
