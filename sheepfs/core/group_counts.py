"""How many placement groups each pool should have. Pure.

Always holds:
- A count only doubles, and never exceeds `MAX_GROUPS`.
- It changes only because an operator asks, or in a cluster that has grown (`ClusterMap.has_grown`):
  an upgrade alone moves no data.
- A cold pool has a stripe for each group (sheepfs.core.splitting). So beside one, all replicated
  pools get the same count, which suits its nodes too.
- Nodes that are down count, so a failure splits nothing.
- A weight that an operator has set splits nothing: it may last for minutes, and a split is final.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.pools import copies_in
from sheepfs.core.record_format import Record
from sheepfs.core.records import AliveRecord, NodeWish
from sheepfs.core.splitting import MAX_GROUPS

SETTING = "groups"
SMALL_CLUSTER = 10
"""Up to so many nodes, the count that a cluster was created with is kept."""
PER_NODE = 32
"""Copies of groups on the average node."""
ON_LIGHTEST = 10
"""Placement is exact to one group, so with as many a node is within 10 % of its share."""
LIGHTEST = 0.1
"""A node below this fraction of the average weight does not drive the count further up."""


@dataclass(frozen=True, slots=True)
class GroupsRecord(Record):
    """`settings/groups`: when pools split."""

    auto: bool = True
    """They split as the cluster grows."""
    at_least: dict[str, str] = field(default_factory=dict)
    """Pool -> the groups that an operator has asked for."""

    def __post_init__(self) -> None:
        """Raise ValueError if a count is no number."""
        for count in self.at_least.values():
            int(count)


def weights_of(cluster_map: ClusterMap, pool: int, ignored: Collection[int] = ()) -> list[float]:
    """Return the weights of the nodes that share a pool.

    Args:
        ignored: nodes that get the lowest weight of the others, which never raises a count.
    """
    is_cold = pool in cluster_map.cold
    rule = cluster_map.cold_class(pool) if is_cold else cluster_map.pool_class(pool)
    nodes = [n for n in cluster_map.nodes.values() if n.weight > 0 and n.is_of(rule)]
    lowest = min((n.weight for n in nodes if n.id not in ignored), default=1.0)
    return [lowest if n.id in ignored else n.weight for n in nodes]


def doubled(count: int, least: float) -> int:
    """Double a count until it reaches `least`, or cannot be doubled."""
    while 0 < count < least and 2 * count <= MAX_GROUPS:
        count *= 2
    return count


def advised(
    cluster_map: ClusterMap,
    pool: int,
    count: int,
    per_node: int = PER_NODE,
    ignored: Collection[int] = (),
) -> int:
    """Return the count that suits the nodes, for a replicated pool that has `count`."""
    linked = (*cluster_map.cold, *cluster_map.used_pools) if cluster_map.cold else ()
    needed = max(_needed(cluster_map, each, per_node, ignored) for each in {pool, *linked})
    return doubled(count, needed)


def _needed(cluster_map: ClusterMap, pool: int, per_node: int, ignored: Collection[int]) -> float:
    weights = weights_of(cluster_map, pool, ignored)
    if len(weights) <= SMALL_CLUSTER:
        return 0
    lightest = max(min(weights), LIGHTEST * sum(weights) / len(weights))
    width = cluster_map.cold[pool].code.shards if pool in cluster_map.cold else copies_in(pool)
    return max(per_node * len(weights), ON_LIGHTEST * sum(weights) / lightest) / width


def wanted(
    cluster_map: ClusterMap,
    setting: GroupsRecord,
    pool: int,
    count: int,
    wishes: Iterable[NodeWish] = (),
    alive: Iterable[AliveRecord] = (),
) -> int:
    """Return the count that a pool of `count` groups is to get."""
    count = doubled(count, int(setting.at_least.get(str(pool), 0)))
    if not (setting.auto and cluster_map.has_grown):
        return count
    ignored = {wish.id for wish in wishes if wish.has_weight}
    ignored |= {record.id for record in alive if record.is_weight_set}
    # A node that is down keeps an operator's weight in the map even after that was withdrawn.
    ignored |= {n.id for n in cluster_map.nodes.values() if n.state is NodeState.DOWN}
    return advised(cluster_map, pool, count, ignored=ignored)


def due_splits(
    cluster_map: ClusterMap,
    setting: GroupsRecord,
    wishes: Collection[NodeWish] = (),
    alive: Collection[AliveRecord] = (),
) -> dict[int, int]:
    """Return pool -> its new count, for those that are to split."""
    return {
        pool: target
        for pool, groups in cluster_map.used_pools.items()
        if (target := wanted(cluster_map, setting, pool, len(groups), wishes, alive)) > len(groups)
    }
