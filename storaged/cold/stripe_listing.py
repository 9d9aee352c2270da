"""What the nodes of one stripe list of it, by pack."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import RetryableError, SheepError
from sheepfs.core.stripes import Code, Slot, Stripe
from sheepfs.runtime.tasks import gather
from sheepfs.runtime.turns import Turn
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_search import Place, up_nodes
from storaged.cold.shards import ShardName


@dataclass(slots=True)
class StripeListing:
    """One node's view.

    Attributes:
        own: the slot that it has, fills or still holds; None if there is none.
        here: its shards, of any slot.
        answered: the nodes whose shards are in `places`, itself included.
    """

    map: ClusterMap
    group: tuple[int, int]
    code: Code
    stripe: Stripe
    own: int | None
    here: set[ShardName]
    answered: set[int] = field(default_factory=set)
    places: dict[int, list[Place]] = field(default_factory=lambda: defaultdict(list))

    @property
    def slot(self) -> Slot:
        """Its own slot, or an empty one."""
        return Slot() if self.own is None else self.stripe.slots[self.own]

    @property
    def strays(self) -> list[ShardName]:
        """Its shards of other slots."""
        return sorted(name for name in self.here if self.own != name.slot < self.code.shards)

    def check_answered(self, nodes: Collection[int | None]) -> None:
        """Raise RetryableError unless these nodes have answered, or were removed."""
        if silent := (self.map.nodes.keys() & nodes) - self.answered:
            raise RetryableError(f"node {min(silent)} does not answer")


async def list_stripe(
    client: ShardClient, cluster_map: ClusterMap, me: int, group: tuple[int, int], more: set[int]
) -> StripeListing:
    """Ask a stripe's nodes, and some more; none if `me` has no part in it. Raises SheepError."""
    pool = cluster_map.cold[group[0]]
    stripe = pool.stripes[group[1]]
    own = next((n for n, slot in enumerate(stripe.slots) if me in (slot.node, slot.former)), None)
    lists: dict[int, set[ShardName]] = {}

    async def ask(node: int) -> None:
        with suppress(SheepError):
            lists[node] = await client.names(node, *group, cluster_map.epoch)

    if own is not None or await client.names(me, *group, cluster_map.epoch):
        await gather(ask, sorted((stripe.nodes | more) & up_nodes(cluster_map) - {me}))
        # Last, or a pack that was stored meanwhile would seem to lack its shard here.
        lists[me] = await client.names(me, *group, cluster_map.epoch)
    found = StripeListing(cluster_map, group, pool.code, stripe, own, lists.get(me, set()))
    turn = Turn()
    for node, names in sorted(lists.items()):
        found.answered.add(node)
        for name in names:
            await turn.give_way()
            found.places[name.pack].append(Place(name.slot, node))
    return found
