"""What a change of nodes would mean for pools that have a device class. Pure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.device_classes import candidates, class_shortfall, hot_shortfall
from sheepfs.core.pools import class_of_pool
from sheepfs.core.stripe_layouts import capacity, shortfall

STAND_IN = "nodes of another class stand in for the hot class"


def changed(cluster_map: ClusterMap, nodes: Collection[int], **changes: Any) -> ClusterMap:
    """Return the map as it would be with other fields of some nodes."""
    entries = {n: replace(e, **changes) if n in nodes else e for n, e in cluster_map.nodes.items()}
    return replace(cluster_map, nodes=entries)


def _hot_pools(cluster_map: ClusterMap) -> list[int]:
    """Return the pools in use that follow the hot class, in order."""
    return sorted(pool for pool in cluster_map.used_pools if not class_of_pool(pool))


def _loses_nodes(before: ClusterMap, after: ClusterMap, pool: int) -> bool:
    had, left = (candidates(each, class_of_pool(pool)) for each in (before, after))
    return len(left) < len(had)


def chosen_problem(before: ClusterMap, after: ClusterMap) -> str:
    """Return what a class that disks have chosen would lack after a change; or nothing."""
    for pool in sorted(before.used_pools, reverse=True):
        if (why := class_shortfall(after, pool)) and _loses_nodes(before, after, pool):
            return f"the class {class_of_pool(pool)} would be too small for its disks: {why}"
    return ""


def hot_problem(before: ClusterMap, after: ClusterMap) -> str:
    """Return what the hot class would lack after a change, for pools that it holds alone now."""
    hot = before.hot_class
    for copies in reversed(_hot_pools(before)) if hot else ():
        if not hot_shortfall(before, hot, copies) and (why := hot_shortfall(after, hot, copies)):
            return f"the hot class would be too small: {why}"
    return ""


def leaving_problem(cluster_map: ClusterMap, leaving: Collection[int]) -> str:
    """Return why copies would have to leave their class without these nodes; or nothing."""
    after = changed(cluster_map, leaving, weight=0.0)
    if why := chosen_problem(cluster_map, after):
        return f"{why}. Add such a drive first, or move the disks with sheepctl vdi class"
    why = hot_problem(cluster_map, after)
    return why and (
        f"{why}. Add such a node first; or stop the daemon and remove the node, if another class"
        " may stand in"
    )


def class_without(cluster_map: ClusterMap, leaving: Collection[int]) -> str:
    """Return a warning if nodes of the hot class leave it too small, even if it is so already."""
    hot, pools = cluster_map.hot_class, _hot_pools(cluster_map)
    if not hot or cluster_map.of_class(hot).isdisjoint(leaving) or not pools:
        return ""
    why = hot_shortfall(changed(cluster_map, leaving, weight=0.0), hot, max(pools))
    return why and f"{STAND_IN}: {why}"


def cold_problem(before: ClusterMap, after: ClusterMap) -> str:
    """Return what a cold pool would lack after a change that takes nodes from its class."""
    for number, pool in sorted(before.cold.items()):
        wanted = before.cold_class(number)
        left = candidates(after, wanted)
        if capacity(pool.code, left) < capacity(pool.code, candidates(before, wanted)):
            return f"cold data would have too few {wanted} nodes: {shortfall(pool.code, left)}"
    return ""
