"""Splitting the placement groups of a pool, and how groups and stripes are related since. Pure.

Always holds:
- A pool's count only doubles. A group is a hash modulo the count, so the objects of group g of n
  go to its *children*, g and g + n. One of them keeps the parent's number.
- Children begin as copies of their parent, and all count as changed. No data moves.
- Stripes are not split: empty ones are added, so that each group has one with its number. A pack
  stays in the stripe of the group that made it, and its id tells how many groups there were.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sized
from dataclasses import replace

from sheepfs.core.clustermap import ClusterMap, NodeState, Split
from sheepfs.core.stripes import ColdPool, Stripe, copies_of_pack, doublings_of_pack

MAX_GROUPS = 1 << 16
"""Of one pool: a request has 16 bits for the number."""

Group = tuple[int, int]
"""Pool and number."""


def can_split(cluster_map: ClusterMap, pool: int) -> bool:
    """Return whether a replicated pool may be split now: not while an outage is unsettled."""
    up = {n for n, node in cluster_map.nodes.items() if node.state is not NodeState.DOWN}
    groups = cluster_map.pools.get(pool, ())
    return (
        cluster_map.level > 0
        and cluster_map.restore is None
        and 0 < 2 * len(groups) <= MAX_GROUPS
        and all(marked != pool for marked, _ in cluster_map.unwritten)
        and not any(up.isdisjoint(group.sync) for group in groups)
    )


def split_pool(cluster_map: ClusterMap, pool: int, count: int) -> ClusterMap:
    """Return the next epoch's map, in which a pool that `can_split` has `count` groups."""
    parents, epoch = cluster_map.pools[pool], cluster_map.epoch + 1
    factor, rest = divmod(count, len(parents))
    if rest or factor < 2 or factor.bit_count() != 1 or count > MAX_GROUPS:
        raise ValueError(f"{len(parents)} groups cannot be split into {count}")
    groups = tuple(replace(parent, changed=epoch) for parent in parents) * factor
    pools = {**cluster_map.pools, pool: groups}
    return replace(
        cluster_map.with_changes(pools=pools),
        cold=with_stripes(cluster_map.cold, pools),
        splits={**cluster_map.splits, pool: Split(first_count(cluster_map, pool), epoch)},
    )


def with_stripes(cold: Mapping[int, ColdPool], pools: Mapping[int, Sized]) -> dict[int, ColdPool]:
    """Return the cold pools with a stripe for each group of the largest replicated pool."""
    count, grown = max(map(len, pools.values()), default=0), dict(cold)
    for number, pool in cold.items():
        if more := (Stripe.new(pool.code),) * (count - len(pool.stripes)):
            grown[number] = replace(pool, stripes=pool.stripes + more)
    return grown


def first_count(cluster_map: ClusterMap, pool: int) -> int:
    """Return with how many groups a pool began; 0 if there is none."""
    split = cluster_map.splits.get(pool)
    return split.first_count if split else len(cluster_map.pools.get(pool, ()))


def doublings(cluster_map: ClusterMap, pool: int) -> int:
    """Return how often a pool's count has doubled."""
    return (len(cluster_map.pools[pool]) // first_count(cluster_map, pool)).bit_length() - 1


def children(cluster_map: ClusterMap, group: Group, count: int) -> list[Group]:
    """Return the groups that now have the objects of one of `count` groups."""
    pool, pg = group
    now = len(cluster_map.pools.get(pool, ()))
    # A map that was restored from an export may have fewer.
    return [(pool, child) for child in range(pg % now, now, count)] if now else []


def regrouped(groups: Iterable[Group], old: ClusterMap, new: ClusterMap) -> set[Group]:
    """Return the groups of `new` that have the objects of some groups of `old`."""
    return {child for group in groups for child in children(new, group, len(old.pools[group[0]]))}


def descendants(cluster_map: ClusterMap, group: Group) -> list[Group]:
    """Return all groups that may have objects which ever were in a group, that one first."""
    first = first_count(cluster_map, group[0]) or 1
    return children(cluster_map, group, first << (group[1] // first).bit_length())


def ancestors(cluster_map: ClusterMap, group: Group) -> set[Group]:
    """Return all groups that a group's objects may ever have been in, itself included."""
    pool, pg = group
    first = first_count(cluster_map, pool)
    return {(pool, pg % (first << n)) for n in range(doublings(cluster_map, pool) + 1)}


def count_of_pack(cluster_map: ClusterMap, pack: int) -> int:
    """Return how many groups the pool of a pack's objects had when it was made."""
    return first_count(cluster_map, copies_of_pack(pack)) << doublings_of_pack(pack)


def stripe_of(cluster_map: ClusterMap, pg: int, pack: int) -> int:
    """Return the number of the stripe with a pack that group `pg` names."""
    return pg % (count_of_pack(cluster_map, pack) or MAX_GROUPS) if cluster_map.splits else pg


def groups_of_pack(cluster_map: ClusterMap, pg: int, pack: int) -> list[Group]:
    """Return the groups of which one may name a pack; `pg` is any of them, or its stripe."""
    maker = copies_of_pack(pack), stripe_of(cluster_map, pg, pack)
    return children(cluster_map, maker, count_of_pack(cluster_map, pack))


def groups_of_stripe(cluster_map: ClusterMap, pg: int) -> list[Group]:
    """Return the groups that may name packs in the stripes of one number."""
    pools = (pool for pool, groups in cluster_map.pools.items() if pg < len(groups))
    return [group for pool in pools for group in descendants(cluster_map, (pool, pg))]
