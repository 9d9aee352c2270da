"""How much data a VDI's map names, as its nodes tell."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any, cast

import trio

from sheepfs.core.clustermap import NodeState, PlacementGroup
from sheepfs.core.errors import UnreachableError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, data_object, pool_of_layer
from sheepfs.core.map_page import parse_pages
from sheepfs.core.wire import USAGE
from sheepfs.net.router import Router
from sheepfs.replication import inventory
from sheepfs.volume.measuring import UsedSpace, data_named
from sheepfs.volume.vdimap import VdiMap

LAYER, OTHER = 7, 8
AT_ONCE = 5000


class Nodes:
    """Nodes that have so many blocks of data in each object; None: it cannot be asked."""

    def __init__(self, *told: Mapping[int, int] | None) -> None:
        nodes = {i: SimpleNamespace(id=i, state=NodeState.ACTIVE) for i in range(len(told))}
        self.map = SimpleNamespace(nodes=nodes, pools={})
        self._told = told

    def link(self, node: int) -> Any:
        async def call(
            op: int, wanted: bytes, *, oid: int, timeout_s: float, flags: int = 0
        ) -> Any:
            await trio.lowlevel.checkpoint()
            told = self._told[node]
            if told is None:
                raise UnreachableError("gone")
            after = [o for o in sorted(told) if o > oid][:AT_ONCE]
            return None, b"".join(USAGE.pack(o, 1, told[o], told[o]) for o in after)

        return SimpleNamespace(call=call)


def map_of(owners: Mapping[int, int]) -> VdiMap:
    vdi_map = VdiMap(LAYER, 0, cast(Any, None))
    for index, layer in owners.items():
        page = vdi_map.pages.setdefault(index // 512, parse_pages(bytes(BLOCK_SIZE)))
        page[index % 512] = layer
    return vdi_map


async def test_the_largest_replica_of_each_object_counts_and_what_nobody_has_is_full() -> None:
    vdi_map = map_of({0: LAYER, 1: OTHER, 600: LAYER, 601: LAYER})
    nodes = Nodes(
        {data_object(LAYER, 0): 3, data_object(LAYER, 1): 50, data_object(LAYER, 601): 0},
        None,
        {data_object(LAYER, 0): 5, data_object(OTHER, 1): 7, data_object(OTHER, 600): 9},
    )
    found = await data_named(vdi_map, cast(Router, nodes))
    assert found == (5 + 7 + BLOCKS_PER_OBJECT + 0) * BLOCK_SIZE


async def test_a_node_that_is_joining_or_has_left_the_group_does_not_count():
    oid, pool = data_object(LAYER, 0), pool_of_layer(LAYER)
    nodes = Nodes({oid: 9}, {oid: 1}, {oid: 7})
    nodes.map.pools[pool] = [PlacementGroup(1, sync=(1,), joining=(2,), away=(0,))]
    nodes.map.place = lambda oid: (pool, 0)
    assert await data_named(map_of({0: LAYER}), nodes) == BLOCK_SIZE


async def test_a_node_that_is_in_no_group_is_not_waited_for():
    pool = pool_of_layer(LAYER)
    nodes = Nodes(None, {data_object(LAYER, 0): 1})
    nodes.map.pools[pool] = [PlacementGroup(1, sync=(1,), away=(0,))]
    nodes.map.place = lambda oid: (pool, 0)
    assert await UsedSpace(0).count(map_of({0: LAYER}), nodes, ())


async def test_others_have_their_turn_while_many_objects_are_counted() -> None:
    count = 4 * AT_ONCE
    nodes = Nodes({data_object(LAYER, index): 1 for index in range(count)})
    turns = 0

    async def other() -> None:
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(other)
        vdi_map = map_of(dict.fromkeys(range(count), LAYER))
        assert await data_named(vdi_map, cast(Router, nodes)) == count * BLOCK_SIZE
        nursery.cancel_scope.cancel()
    assert turns >= count // inventory.PIECE
