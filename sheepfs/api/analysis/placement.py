"""What is weak about racks and the numbers of groups, and why copies are not rebuilt. Pure.

All of it is advice, and no reason for a verdict.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.device_classes import candidates
from sheepfs.core.group_counts import ON_LIGHTEST, advised
from sheepfs.core.pools import class_of_pool, copies_in, describe_pool
from sheepfs.core.racks import racks_of_zones
from sheepfs.core.spread import places_for

OVERLOADED = 1.25
NAMED = 5
NO_ROOM = "no suitable drive has room for them"
NO_PLACE = "every other host has its copy already"


def placement_advice(cluster_map: ClusterMap) -> list[str]:
    """Return what would spread data more safely or more evenly."""
    lines = [
        f"the pool of {describe_pool(copies)} has too few placement groups ({len(groups)})"
        " to fill its nodes evenly:"
        f" sheepctl cluster groups {advised(cluster_map, copies, len(groups))}"
        f" --copies {copies_in(copies)}"
        for copies, groups in cluster_map.used_pools.items()
        if advised(cluster_map, copies, len(groups), ON_LIGHTEST) > len(groups)
    ]
    lines += _unfilled(cluster_map)
    nodes = cluster_map.nodes.values()
    if not (of_zone := racks_of_zones((node.zone, node.rack) for node in nodes)):
        return lines
    zones = {node.zone for node in nodes}
    if bare := zones - of_zone.keys():
        lines.append(f"no rack is known for {_some(bare)}: sheepctl node rack")
    if len(zones) > 1 and (torn := {n.zone for n in nodes if n.rack and n.rack != of_zone[n.zone]}):
        lines.append(f"the nodes of {_some(torn)} name different racks: sheepctl node rack")
    racks = {n.id: n.rack or of_zone[n.zone] for n in nodes if n.zone in of_zone}
    if len(set(racks.values())) > 1:
        lines += [*_losses(cluster_map, racks), *_overloads(cluster_map, racks)]
    return lines


def _unfilled(cluster_map: ClusterMap) -> list[str]:
    """Explain why nothing is rebuilt although nodes were given up."""
    gone: dict[str, set[str]] = {}
    down = [n for n in cluster_map.nodes.values() if n.state is NodeState.DOWN and n.weight > 0]
    for pool, groups in cluster_map.used_pools.items():
        device_class = class_of_pool(pool)
        present = (node.zone for node in candidates(cluster_map, device_class).values())
        absent = (node.zone for node in down if node.is_of(device_class))
        places = places_for(copies_in(pool), present, absent).members
        for group in groups:
            if group.former and (count := len(group.members) + len(group.away)) < copies_in(pool):
                why = NO_ROOM if count < places else NO_PLACE
                gone.setdefault(why, set()).update(map(str, group.former))
    return [
        f"the copies of node {_some(nodes)} are not rebuilt, because {why}:"
        " bring back or replace what is missing"
        for why, nodes in sorted(gone.items())
    ]


def vital_racks(rows: Iterable[Collection[int]], racks: Mapping[int, str], needed: int) -> set[str]:
    """Return the racks without which some row has fewer than `needed` nodes."""
    kinds = {tuple(racks.get(node, "") for node in row) for row in rows}
    return {rack for row in kinds for rack in row if rack and len(row) - row.count(rack) < needed}


def _losses(cluster_map: ClusterMap, racks: Mapping[int, str]) -> Iterator[str]:
    """Groups and stripes that lack a member are left out: they are reported as such."""
    for copies, groups in cluster_map.used_pools.items():
        whole = (group.sync for group in groups if len(group.sync) >= copies_in(copies) > 1)
        if vital := vital_racks(whole, racks, cluster_map.needed(copies)):
            yield (
                f"losing one rack ({_some(vital)}) would stop writes to the pool of"
                f" {describe_pool(copies)}: it needs hosts in {2 + copies_in(copies) % 2} racks"
            )
    for pool in cluster_map.cold.values():
        code = pool.code
        rows = ([s.holder for s in stripe.slots if s.holder is not None] for stripe in pool.stripes)
        if vital := vital_racks((row for row in rows if len(row) == code.shards), racks, code.data):
            yield (
                f"losing one rack ({_some(vital)}) would make cold data unreadable: {code} needs"
                f" hosts in {-(-code.shards // code.parity)} racks"
            )


def _overloads(cluster_map: ClusterMap, racks: Mapping[int, str]) -> Iterator[str]:
    small: set[str] = set()
    for pool, groups in cluster_map.used_pools.items():
        weights: dict[str, float] = {}
        for n, node in candidates(cluster_map, cluster_map.pool_class(pool)).items():
            weights[racks.get(n, "")] = weights.get(racks.get(n, ""), 0.0) + node.weight
        # While copies move or nodes are away, the counts say nothing about the racks' sizes.
        if weights and not any(group.joining or group.away for group in groups):
            held = Counter(racks.get(n, "") for group in groups for n in group.sync)
            most = OVERLOADED * held.total() / sum(weights.values())
            small |= {r for r, weight in weights.items() if r and held[r] > most * weight + 1}
    if small:
        yield (
            f"rack {_some(small)} will fill up first, as keeping copies apart gives it more than"
            " its share: add drives there"
        )


def _some(names: Collection[str]) -> str:
    more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
    return ", ".join(sorted(names)[:NAMED]) + more
