"""Device classes: which nodes may hold a pool, and what a class lacks for one.

Pure. Always holds:
- The hot class never costs a copy or a zone. Where its nodes cannot spread a group as widely as
  all nodes can, others stand in, for as few copies as possible.
- A cold pool has no stand-ins, and neither has a pool whose disks have chosen a class: the data of
  a dead hard disk must not fill the SSDs.
- Without a rule, all nodes are candidates with their own weights.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import UsageError
from sheepfs.core.placement import AnyCandidate, candidate
from sheepfs.core.pools import class_of_pool, copies_in

STAND_IN = 1e-6
"""All stand-ins together weigh this share of the lightest node of the class. So they get only the
copies that the spread over zones forces on them."""


def candidates(cluster_map: ClusterMap, device_class: str = "") -> dict[int, AnyCandidate]:
    """Return the nodes of a class that take data now: up, not draining, and with a weight.

    Args:
        device_class: empty: any.
    """
    return {
        node.id: candidate(node.zone, node.weight * node.share, node.rack)
        for node in cluster_map.nodes.values()
        if node.weight > 0 and node.state not in (NodeState.DOWN, NodeState.DRAINING)
        if node.is_of(device_class)
    }


def with_stand_ins(
    nodes: Mapping[int, AnyCandidate], of_class: Collection[int], copies: int
) -> Mapping[int, AnyCandidate]:
    """Return the candidates for a replicated pool: those of the class, and stand-ins if needed."""
    own = {n: node for n, node in nodes.items() if n in of_class}
    weights = [node.weight for node in own.values() if node.weight > 0]
    if not weights or len(own) == len(nodes):
        return nodes
    have, there = _sizes(own), _sizes(nodes)
    if not any(_missing(have, there, copies)):
        return own
    most = _most_in_a_zone(there, copies)
    others = {
        n: node
        for n, node in nodes.items()
        if n not in own and node.weight > 0 and have[node.zone] < most
    }
    scale = STAND_IN * min(weights) / sum(node.weight for node in others.values())
    return own | {n: node._replace(weight=node.weight * scale) for n, node in others.items()}


def hot_shortfall(cluster_map: ClusterMap, device_class: str, copies: int) -> str:
    """Return what a class lacks to hold a pool without stand-ins, for people; empty if nothing."""
    have, there = _sizes(candidates(cluster_map, device_class)), _sizes(candidates(cluster_map))
    zones, nodes = _missing(have, there, copies)
    if not (zones or nodes):
        return ""
    most = _most_in_a_zone(there, copies)
    places = sorted(z for z in there if have[z] < (1 if zones else most))
    count = max(zones, nodes)
    return (
        f"the pool of {copies} {'copy' if copies == 1 else 'copies'} needs {count} more"
        f" {device_class} node{'s' * (count > 1)}"
        + (f", in {zones} more zones" if zones > 1 else "")
        + f" (too few take data in zone {', '.join(places)})"
    )


def class_shortfall(cluster_map: ClusterMap, pool: int) -> str:
    """Return why a pool's own class cannot keep its copies apart, for people; empty if it can.

    Nodes that are down count, so that disks can be created while a host reboots. Draining nodes
    do not, because they take no copies.
    """
    device_class, copies = class_of_pool(pool), copies_in(pool)
    if not device_class:
        return ""
    staying = (node for node in cluster_map.nodes.values() if node.state is not NodeState.DRAINING)
    nodes = [node for node in staying if node.weight > 0]
    there = Counter(node.zone for node in nodes)
    have = Counter(node.zone for node in nodes if node.is_of(device_class))
    if not have:
        return f"the cluster has no {device_class} drive that takes data"
    needs = f"{copies} copies on {device_class} need"
    if len(have) < (hosts := min(copies, len(there))):
        where = ", ".join(sorted(have))
        return f"{needs} {device_class} drives in {hosts} hosts, but they are only in {where}"
    if have.total() < copies:
        return f"{needs} {copies} {device_class} drives, but the cluster has {have.total()}"
    return ""


def check_class(cluster_map: ClusterMap, pool: int) -> None:
    """Refuse a pool whose class has too few hosts or drives (UsageError)."""
    if why := class_shortfall(cluster_map, pool):
        raise UsageError(
            f"{why}. Add drives or use fewer copies. If a drive has the wrong class, correct it"
            " with sheepctl node class"
        )


def _sizes(nodes: Mapping[int, AnyCandidate]) -> Counter[str]:
    return Counter(node.zone for node in nodes.values() if node.weight > 0)


def _most_in_a_zone(sizes: Counter[str], copies: int) -> int:
    """Return how many copies of a group share a zone at the widest spread."""
    wanted = min(copies, sizes.total())
    return next(most for most in range(1, copies + 1) if _room(sizes, most) >= wanted)


def _room(sizes: Counter[str], most: int) -> int:
    return sum(min(size, most) for size in sizes.values())


def _missing(have: Counter[str], there: Counter[str], copies: int) -> tuple[int, int]:
    """Return how many zones and nodes a class lacks to spread a group as all nodes can."""
    zones = min(copies, len(there)) - len(have)
    nodes = min(copies, there.total()) - _room(have, _most_in_a_zone(there, copies))
    return max(0, zones), max(0, nodes)
