"""How placement groups depend on a node, and whether it may leave. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from typing import NamedTuple

from sheepfs.admin.nodes.class_changes import changed, leaving_problem
from sheepfs.admin.nodes.shard_gaps import ShardGaps
from sheepfs.core.clustermap import ClusterMap, NodeState, PlacementGroup
from sheepfs.core.device_classes import candidates
from sheepfs.core.outage import awaited
from sheepfs.core.pools import class_of_pool, copies_in, describe_pool
from sheepfs.core.stripe_layouts import shortfall
from sheepfs.core.stripe_placement import unreadable
from sheepfs.core.stripes import Stripe


class Holding(NamedTuple):
    """How many groups a node belongs to; the stripes of cold pools count, too.

    Attributes:
        waiting: groups whose data is on nodes that are down, this one included: nothing is
            read or written there until one is back.
    """

    sync: int
    joining: int
    away: int
    waiting: int

    @property
    def total(self) -> int:
        """All groups that name the node."""
        return self.sync + self.joining + self.away


def groups_of(cluster_map: ClusterMap) -> Iterator[tuple[int, int, PlacementGroup]]:
    """Yield (pool, number, group) of the groups of all pools that are in use."""
    for copies, groups in sorted(cluster_map.used_pools.items()):
        for pg, group in enumerate(groups):
            yield copies, pg, group


def waits(cluster_map: ClusterMap, group: PlacementGroup) -> bool:
    """Return whether all sync members of a group are down."""
    return all(cluster_map.nodes[n].state is NodeState.DOWN for n in group.sync)


def _up(cluster_map: ClusterMap) -> set[int]:
    return {n.id for n in cluster_map.nodes.values() if n.state is not NodeState.DOWN}


def holding(cluster_map: ClusterMap, node: int) -> Holding:
    """Count the groups that name a node."""
    sync = joining = away = waiting = 0
    for copies, pg, group in groups_of(cluster_map):
        sync += node in group.sync
        joining += node in group.joining
        away += node in group.away
        if node in group.sync or (copies, pg) in cluster_map.unwritten:
            waiting += node in awaited(cluster_map, copies, pg)
    is_down = node not in _up(cluster_map)
    for slot in (s for p in cluster_map.cold.values() for row in p.stripes for s in row.slots):
        # A former node that is down has been given up, or the move goes on without it.
        sync += slot.holder == node and (slot.is_filled or not is_down)
        joining += slot.node == node and not slot.is_filled
    waiting += sum(node in stripe.nodes for _, stripe in unreadable(cluster_map, _up(cluster_map)))
    return Holding(sync, joining, away, waiting)


class Stopping(NamedTuple):
    """What happens to placement groups when nodes stop.

    Attributes:
        stopped: groups that would take no more writes, or stripes that could not be read; pool ->
            how many.
        single: replicated groups that would be left with one good copy.
        may_change: waiting may help: other nodes resync, or will, a group that would stop.
    """

    stopped: dict[int, int]
    single: int
    may_change: bool

    @property
    def obstacles(self) -> tuple[str, ...]:
        """Why no node may stop now, whatever its groups. No field: programs unpack the three."""
        return ()


class RefusedStopping(Stopping):
    """A `Stopping` that has obstacles."""

    obstacles: tuple[str, ...] = ()


def without(
    cluster_map: ClusterMap,
    leaving: Collection[int],
    silent: Collection[int] = (),
    gaps: ShardGaps | None = None,
) -> Stopping:
    """Return what would happen to the groups of these nodes without them.

    Args:
        silent: nodes that do not answer, whatever the map says: one may be restarting just now.
        gaps: without them, each node counts as having the shards that the map gives it.
    """
    stopped: Counter[int] = Counter()
    single = 0
    may_change = False
    for copies, _, group in groups_of(cluster_map):
        if set(leaving).isdisjoint(group.sync):
            continue
        left = sum(
            node not in leaving
            and node not in silent
            and cluster_map.nodes[node].state is not NodeState.DOWN
            for node in group.sync
        )
        single += left == 1 < copies_in(copies)
        if left < cluster_map.needed(copies):
            stopped[copies] += 1
            late = {*group.joining, *group.away, *(set(group.sync) & set(silent))}
            may_change |= not late <= set(leaving)
    running = _up(cluster_map) - {*leaving, *silent}
    gaps = gaps or ShardGaps()
    stopped.update(pool for pool, _ in _needing(cluster_map, gaps, leaving, running))
    for _, stripe in _needing(cluster_map, gaps.transient(), leaving, running):
        late = {s.node for s in stripe.slots if s.node is not None and s.holder not in running}
        may_change |= not late <= set(leaving)
    return Stopping(dict(stopped), single, may_change)


def _needing(
    cluster_map: ClusterMap, gaps: ShardGaps, nodes: Collection[int], running: Collection[int]
) -> Iterator[tuple[int, Stripe]]:
    """Yield (pool, stripe as it really is) where `nodes` have shards, and `running` too few."""
    for number, pool in gaps.applied_to(cluster_map).cold.items():
        for pg, stripe in enumerate(pool.stripes):
            holders = (slot.holder for slot in cluster_map.cold[number].stripes[pg].slots)
            is_short = sum(slot.holder in running for slot in stripe.slots) < pool.code.data
            if is_short and {*holders, *gaps.strays.get((number, pg), ())}.intersection(nodes):
                yield number, stripe


def shard_problem(cluster_map: ClusterMap, node: int, gaps: ShardGaps) -> str:
    """Say why removing a node may lose cold data although the map allows it; empty if not."""
    if strays := gaps.strays_on(node):
        return (
            f"node {node} has shards of {strays} stripes that their nodes have not taken over yet:"
            " add --drain to wait for that, or --accept-loss"
        )
    needing = sum(1 for _ in _needing(cluster_map, gaps, [node], _up(cluster_map) - {node}))
    pools = cluster_map.cold
    waiting = sum(n in pools and node in pools[n].stripes[pg].nodes for n, pg in gaps.waiting)
    if count := max(needing, waiting):
        return (
            f"other nodes lack shards of {count} stripes, which may not be readable without node"
            f" {node}: start it again. If it will never come back, add --accept-loss"
        )
    return ""


def removal_problem(cluster_map: ClusterMap, node: int) -> str:
    """Say why a node of the map cannot be removed now, and what to do; empty: it can."""
    held = holding(cluster_map, node)
    if len(cluster_map.nodes) == 1 and cluster_map.pools:
        return f"node {node} is the only one: add another, and drain this one"
    if cluster_map.nodes[node].state is not NodeState.DOWN:
        if held.total:
            return (
                f"node {node} is up, and {held.total} groups are on it: empty it first, with"
                f" sheepctl node drain {node} --wait, or add --drain"
            )
    elif held.waiting:
        return (
            f"node {node} is down, and {held.waiting} groups wait for it, as too few nodes with"
            " their data are up: start it again. If it will never come back, see what is lost"
            " with sheepctl cluster recover"
        )
    return ""


def _stuck_in_class(after: ClusterMap, leaving: set[int]) -> str:
    """Name a pool on these nodes whose class has too few other drives that are up; or nothing."""
    for pool, groups in sorted(after.used_pools.items()):
        if not (device_class := class_of_pool(pool)):
            continue
        places = len(candidates(after, device_class))
        count = sum(not leaving.isdisjoint(group.sync) for group in groups)
        if count and places < copies_in(pool):
            return (
                f"{count} groups of {describe_pool(pool)} have nowhere to go: only {places} other"
                f" {device_class} drives are up and take data. Start or add such a drive first"
            )
    return ""


def nowhere_to_go(cluster_map: ClusterMap, leaving: Collection[int]) -> str:
    """Return why these nodes cannot be drained; empty if they can."""
    after = changed(cluster_map, leaving, weight=0.0)
    places, nodes = len(candidates(after)), set(leaving)
    for number, pool in cluster_map.cold.items():
        wanted = cluster_map.cold_class(number)
        if any(nodes & each.nodes for each in pool.stripes) and (
            why := shortfall(pool.code, candidates(after, wanted))
        ):
            return (
                f"cold data has nowhere to go{wanted and f' on {wanted} nodes'}: {why}."
                " sheepctl cold delete removes a pool that is not needed"
            )
    stuck = [
        f"{count} groups of {copies}"
        for copies, groups in sorted(cluster_map.used_pools.items())
        if not class_of_pool(copies)
        if places < copies and (count := sum(not nodes.isdisjoint(g.sync) for g in groups))
    ]
    if not stuck:
        return leaving_problem(cluster_map, leaving) or _stuck_in_class(after, nodes)
    advice = "If fewer copies will do, stop the daemon, and then run `sheepctl drive remove`"
    if down := sorted(cluster_map.nodes.keys() - _up(cluster_map) - nodes):
        # To stop one more daemon could stop all writes.
        advice = f"Or bring back node {', '.join(map(str, down))}"
    return (
        f"{' and '.join(stuck)} copies have nowhere to go: without it there are {places} nodes that"
        f" take data. Add a drive or a host first. {advice}"
    )
