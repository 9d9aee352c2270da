"""Counting the shards of the packs that a group names, from the listing of a census.

A slot's node only sees what its stripe lists. Here it is known which packs matter, and what all
nodes have; so this tells a slot's node where its shards lie, and finds the packs that are lost.

Always holds: a pack is lost only if it has fewer than k shards on all nodes that are up, their
quarantines included, and no node of its stripe is down (C6).
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Mapping

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import RetryableError
from sheepfs.core.splitting import stripe_of
from sheepfs.core.stripes import ColdPool
from sheepfs.runtime.tasks import for_each
from sheepfs.runtime.turns import Turn
from storaged.cold.pack_format import pool_of_pack
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_search import AT_ONCE, up_nodes
from storaged.cold.shards import ShardName
from storaged.replica.damage import LOST_PACK, Problem
from storaged.replica.local import Local

log = logging.getLogger(__name__)

Group = tuple[int, int]
Shards = dict[int, list[tuple[int, ShardName]]]
"""Pack -> its shards, each with its node."""


class ShardCount:
    """One node's counts, by group.

    Attributes:
        lost: how many packs are.
        waiting: stripe -> how many packs need a node that is down, though the map says not.
        counted: the groups whose counts nothing has called into question.
        searching: the groups that had to look for shards on all nodes.
    """

    def __init__(self, local: Local, client: ShardClient) -> None:
        self.lost: dict[Group, int] = {}
        self.waiting: dict[Group, dict[Group, int]] = {}
        self.counted: set[Group] = set()
        self.searching: set[Group] = set()
        self._local = local
        self._client = client

    async def take(
        self, cluster_map: ClusterMap, group: Group, named: Collection[int], listed: Shards
    ) -> None:
        """Count, from a listing in which no node was silent. Raises SheepError."""
        stripes: dict[Group, Shards] = defaultdict(dict)
        for pack in named:
            stripe = pool_of_pack(pack), stripe_of(cluster_map, group[1], pack)
            stripes[stripe][pack] = listed.get(pack, [])
        lost, waiting, up = list[int](), {}, up_nodes(cluster_map)
        self.searching.discard(group)
        for (number, pg), shards in sorted(stripes.items()):
            if (pool := cluster_map.cold.get(number)) is None:
                lost += shards
                continue
            if short := await _short(pool, shards):
                self.searching.add(group)
                await self._revive(cluster_map, number, pg, short, shards)
                short = await _short(pool, shards)
            now = self._local.gate.map.cold.get(number)
            if now is None or now.stripes[pg] != pool.stripes[pg]:
                # A shard that moves may be missed at both nodes.
                raise RetryableError(f"stripe {pg} has changed")
            for node, sources in sorted((await _needs(pool, pg, shards)).items()):
                if node in up:
                    await self._client.hint(node, number, pg, sources=sorted(sources))
            holders = cluster_map.nodes.keys() & {slot.holder for slot in pool.stripes[pg].slots}
            if holders <= up:
                lost += short
            elif short and len(holders & up) >= pool.code.data:
                waiting[number, pg] = len(short)
        if len(lost) > self.lost.get(group, 0):
            log.error("%d packs have too few shards to be read, such as %016x", len(lost), lost[0])
        for pack in lost:
            known = self._local.damage.get(pack, LOST_PACK)
            if not (known and known.is_final):
                self._local.damage.add(Problem(pack, LOST_PACK, "too few shards", group=group))
        self.lost[group], self.waiting[group] = len(lost), waiting
        self.counted.add(group)

    async def _revive(
        self, cluster_map: ClusterMap, pool: int, pg: int, short: set[int], shards: Shards
    ) -> None:
        """Add some packs' shards on all nodes to `shards`; those in quarantine come back."""
        client, epoch = self._client, cluster_map.epoch

        async def ask(node: int) -> None:
            for name in await client.names(node, pool, pg, epoch, with_quarantine=True):
                is_new = name.pack in short and (node, name) not in shards[name.pack]
                if is_new and name.slot in await client.slots(node, pg, name.pack, epoch):
                    shards[name.pack].append((node, name))

        await for_each(ask, sorted(up_nodes(cluster_map)), AT_ONCE)


async def _short(pool: ColdPool, shards: Shards) -> set[int]:
    """Return the packs that have fewer than k shards."""
    found, turn = set(), Turn()
    for pack, places in shards.items():
        await turn.give_way()
        if len({name.slot for _, name in places}) < pool.code.data:
            found.add(pack)
    return found


async def _needs(pool: ColdPool, pg: int, shards: Shards) -> Mapping[int, set[int]]:
    """Return the nodes that lack a shard which they could get, each with the nodes to ask."""
    found: dict[int, set[int]] = defaultdict(set)
    stripe, turn = pool.stripes[pg], Turn()
    for places in shards.values():
        await turn.give_way()
        there = {(node, name.slot) for node, name in places}
        for index, slot in enumerate(stripe.slots):
            if slot.node is not None and (slot.node, index) not in there:
                nodes, slots = {node for node, _ in there}, {each for _, each in there}
                is_news = slot.is_filled or not nodes <= stripe.nodes
                if is_news and (index in slots or len(slots) >= pool.code.data):
                    found[slot.node] |= nodes
    return found
