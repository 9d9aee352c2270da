"""Whether writes would go on without any one zone. Pure."""

from __future__ import annotations

from collections import Counter

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.device_classes import candidates
from sheepfs.core.pools import class_of_pool, copies_in, describe_pool
from sheepfs.core.spread import places_for


def zone_reasons(cluster_map: ClusterMap) -> list[str]:
    """Name the zones without which groups take no writes, if the cluster has several.

    Groups that lack a copy are reported as such, and a pool of one copy promises nothing. A group
    that is being spread counts until its new member is in sync.
    """
    if len({node.zone for node in cluster_map.nodes.values()}) < 2:
        return []
    reasons = []
    for copies, groups in sorted(cluster_map.used_pools.items()):
        needed = cluster_map.needed(copies)
        stops: Counter[str] = Counter()
        for group in groups:
            if len(group.sync) >= copies_in(copies) > 1:
                zones = Counter(cluster_map.nodes[node].zone for node in group.sync)
                stops.update(z for z, held in zones.items() if len(group.sync) - held < needed)
        if stops:
            reasons.append(
                f"losing zone {' or '.join(sorted(stops))} would stop writes, as it has most copies"
                f" of some groups of the pool of {describe_pool(copies)}:"
                f" {_remedy(cluster_map, copies)}"
            )
    return reasons


def _remedy(cluster_map: ClusterMap, pool: int) -> str:
    zones = (node.zone for node in candidates(cluster_map, class_of_pool(pool)).values())
    places = places_for(copies_in(pool), zones, ())
    if places.members - places.in_one_zone >= cluster_map.needed(pool):
        return "they are being spread over the zones"
    return "add a node in another zone, or use 2 or 4 copies"


def zone_advice(cluster_map: ClusterMap) -> str:
    """Return a warning if all nodes are in one zone.

    It is no reason for a verdict: a cluster on one machine is as well as it can be.
    """
    zones = {node.zone for node in cluster_map.nodes.values()}
    if len(zones) != 1:
        return ""
    return f"all nodes are in zone {zones.pop()}: to survive its loss, add nodes on other hosts"
