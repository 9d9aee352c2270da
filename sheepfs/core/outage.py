"""When a placement group may resume after all its members were down. Pure.

The leader, the storage daemons and health all judge by this module.
Source: docs/internals/recovery.md; tests/unit/storaged/recovery/outage_model.py checks the rule
exhaustively.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet

from sheepfs.core.clustermap import ClusterMap, NodeState


def may_resume(
    last: AbstractSet[int],
    back: AbstractSet[int],
    behind: AbstractSet[int],
    *,
    has_waited: bool,
    earlier: AbstractSet[int] = frozenset(),
) -> bool:
    """Return whether a group may resume without an operator.

    Every last member had every flush, so one that is current would do. Half of them are needed
    because a node that has lost only its last few seconds passes for current.

    Args:
        last: the group's last members.
        back: the nodes that are running.
        behind: the nodes whose data directories have less than they acknowledged.
        has_waited: the peer wait is over.
        earlier: the last members that had left before the outage. They can make up for absent
            ones, but their own absence holds the group up only during the peer wait.
    """

    def are_enough(members: AbstractSet[int]) -> bool:
        current = (members & back) - behind
        is_half = has_waited and 2 * len(current) >= len(members)
        return bool(current) and (members <= back or is_half)

    return are_enough(last) or (has_waited and are_enough(last - earlier))


def last_members(cluster_map: ClusterMap, pool: int, pg: int) -> set[int]:
    """Return the nodes that had every flushed write of a group when they last ran."""
    return {*cluster_map.pools[pool][pg].sync, *cluster_map.mark(pool, pg).claimants}


def _last_and_back(cluster_map: ClusterMap, pool: int, pg: int) -> tuple[set[int], set[int]]:
    last = last_members(cluster_map, pool, pg)
    return last, {node for node in last if cluster_map.nodes[node].state is not NodeState.DOWN}


def will_resume(cluster_map: ClusterMap, pool: int, pg: int) -> bool:
    """Return whether enough last members are up for a group to resume after the peer wait."""
    mark, (last, back) = cluster_map.mark(pool, pg), _last_and_back(cluster_map, pool, pg)
    return may_resume(last, back, set(mark.behind), has_waited=True, earlier=set(mark.earlier))


def awaited(cluster_map: ClusterMap, pool: int, pg: int) -> set[int]:
    """Return the last members, down or behind, for lack of which a group cannot serve.

    It is empty if the group serves, or if a running member only waits for the peer wait to end.
    """
    sync, mark = cluster_map.pools[pool][pg].sync, cluster_map.mark(pool, pg)
    last, back = _last_and_back(cluster_map, pool, pg)
    # A second `sync` member shows that the group has resumed: nobody can join it before.
    may_be_peering = mark.is_resumed and len(sync) == 1
    is_short = may_be_peering and not will_resume(cluster_map, pool, pg)
    return (last - back).union(mark.behind) if is_short or back.isdisjoint(sync) else set()
