"""The cold pools' part of the leader's decision. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.records import AcceptedLoss
from sheepfs.core.splitting import with_stripes
from sheepfs.core.stripe_placement import (
    Filled,
    Nodes,
    awaited_holders,
    needed_nodes,
    next_stripes,
    without_holders,
)
from sheepfs.core.stripes import ColdPool, Stripe
from storaged.leader.planner import Plans
from storaged.leader.view import Inputs


def with_deletions(current: ClusterMap, closed: Mapping[int, int]) -> ClusterMap:
    """Close and reopen cold pools as their records say; drop the closed ones that have none.

    Args:
        closed: each pool that has a record -> its `closed`.
    """
    # A record that is merely lost costs no data: only a closed pool was seen to be empty.
    gone = {n for n, pool in current.cold.items() if pool.closed and n not in closed}
    kept = {n: pool for n, pool in current.cold.items() if n not in gone}
    return replace(
        current,
        cold={n: replace(pool, closed=closed.get(n, 0)) for n, pool in kept.items()},
        class_rules={n: rule for n, rule in current.class_rules.items() if n not in map(str, gone)},
        # An older sheepctl does not know which numbers were used.
        deleted_cold=current.deleted_cold.union(gone).difference(closed),
    )


def with_losses(
    current: ClusterMap, accepted: AcceptedLoss | None, alive: Collection[int]
) -> ClusterMap:
    """Have stripes forget the nodes that an operator gave up, unless one of those runs again."""
    # In a later map, a stripe may wait for a node that the operator has not heard of.
    if accepted is None or accepted.epoch != current.epoch:
        return current
    chosen = accepted.chosen()
    up = {node.id for node in current.nodes.values() if node.state is not NodeState.DOWN}
    cold = {}
    for number, pool in current.cold.items():
        stripes = list(pool.stripes)
        for pg, stripe in enumerate(stripes):
            lost = awaited_holders(stripe, pool.code, up)
            if (number, pg) in chosen and lost and lost.isdisjoint(alive):
                stripes[pg] = without_holders(stripe, lost, current.epoch + 1)
        cold[number] = replace(pool, stripes=tuple(stripes))
    return replace(current, cold=cold)


def next_cold_pools(
    current: ClusterMap,
    inputs: Inputs,
    nodes: Nodes,
    filled: Collection[tuple[int, Filled]],
    plans: Plans,
    absent: Collection[int] = (),
) -> dict[int, ColdPool]:
    """Return the next map's cold pools. One that exists keeps its code.

    Args:
        current: the map to follow, with the nodes, groups and class rules of the next one.
        filled: the reports of nodes, each with its pool.
        absent: the nodes that were given up, but not removed.
    """
    wanted, pg_count = inputs.cold_wanted or {}, inputs.pg_count
    new = {pool: ColdPool(code, (Stripe.new(code),) * pg_count) for pool, code in wanted.items()}
    following = {}
    for number, pool in sorted(with_stripes({**new, **current.cold}, current.pools).items()):
        reports = [report for each, report in filled if each == number]
        own = current.of_class(current.cold_class(number))
        # The others are drained, not given up: they keep their shards until these have moved.
        holders = {n: node if n in own else node._replace(weight=0.0) for n, node in nodes.items()}
        stripes = next_stripes(
            pool.stripes,
            pool.code,
            holders,
            reports,
            current.epoch + 1,
            plans(number),
            inputs.speed,
            [current.nodes[n].zone for n in absent if n in own],
        )
        following[number] = pool if stripes == pool.stripes else replace(pool, stripes=stripes)
    return following


def named_by_stripes(pools: Mapping[int, ColdPool], nodes: Nodes) -> set[int]:
    """Return the nodes that must stay in the map, even if an operator has removed them."""
    return {
        node
        for pool in pools.values()
        for stripe in pool.stripes
        for node in needed_nodes(stripe, pool.code, nodes)
    }
