"""Checks of how copies are spread over zones, racks, classes and placement groups."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping

from sheepfs.admin.base.finding import Finding, finding, some
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.nodes.class_changes import STAND_IN
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.device_classes import candidates, class_shortfall, hot_shortfall
from sheepfs.core.features import CLASSES
from sheepfs.core.group_counts import ON_LIGHTEST, advised
from sheepfs.core.pools import class_of_pool, copies_in, describe_pool
from sheepfs.core.racks import racks_of_zones, vital_racks
from sheepfs.core.spread import places_for

OVERLOADED = 1.25
NAMED = 5
NO_ROOM = "no suitable drive has room for them"
NO_PLACE = "every other host has its copy already"


def check_zones(facts: Facts) -> Iterator[Finding]:
    """Name the zones without which groups take no writes.

    Groups that lack a copy are reported as such, and a pool of one copy promises nothing. A group
    that is being spread counts until its new member is in sync.
    """
    if len(facts.zones) == 1:  # Only advice: a cluster on one machine is as well as it can be.
        text = f"all nodes are in zone {min(facts.zones)}"
        yield finding("one-zone", "", text, "to survive its loss, add nodes on other hosts")
        return
    zone_of = {n: node.zone for n, node in facts.map.nodes.items()}
    for pool, groups in sorted(facts.map.used_pools.items()):
        whole = (group.sync for group in groups if len(group.sync) >= copies_in(pool) > 1)
        if vital := vital_racks(whole, zone_of, facts.map.needed(pool)):
            text = (
                f"losing zone {' or '.join(sorted(vital))} would stop writes, as it has most copies"
                f" of some groups of the pool of {describe_pool(pool)}"
            )
            yield finding("zone-vital", "", text, _how_to_spread(facts.map, pool))


def _how_to_spread(cluster_map: ClusterMap, pool: int) -> str:
    zones = (node.zone for node in candidates(cluster_map, class_of_pool(pool)).values())
    places = places_for(copies_in(pool), zones, ())
    if places.members - places.in_one_zone >= cluster_map.needed(pool):
        return "wait, as they are being spread over the zones"
    return "add a node in another zone, or use 2 or 4 copies"


def check_classes(facts: Facts) -> Iterator[Finding]:
    """Name the classes that are too small for their disks, and nodes that would ignore classes."""
    hot = facts.map.hot_class
    others = facts.map.nodes.keys() - facts.map.of_class(hot)
    for pool, groups in sorted(facts.map.used_pools.items()):
        chosen = class_of_pool(pool)
        if why := class_shortfall(facts.map, pool):
            yield finding("class-too-small", chosen, why, "add drives, or see sheepctl vdi class")
        uses_others = others and any(not others.isdisjoint(group.members) for group in groups)
        if uses_others and not chosen and (why := hot_shortfall(facts.map, hot, pool)):
            yield finding("class-stands-in", hot, f"{STAND_IN}: {why}")
    for node in sorted(facts.up) if facts.map.class_rules else ():
        if not facts.map.nodes[node].supports(CLASSES):
            text = (
                f"node {node} runs a version without device classes, and would ignore them as the"
                " leader"
            )
            yield finding("node-ignores-classes", node, text, "upgrade it")


def check_spread(facts: Facts) -> Iterator[Finding]:
    """Say what would spread data more safely or more evenly."""
    for pool, groups in facts.map.used_pools.items():
        if advised(facts.map, pool, len(groups), ON_LIGHTEST) > len(groups):
            text = (
                f"the pool of {describe_pool(pool)} has too few placement groups ({len(groups)})"
                " to fill its nodes evenly"
            )
            count = advised(facts.map, pool, len(groups))
            remedy = f"sheepctl cluster groups {count} --copies {copies_in(pool)}"
            yield finding("too-few-groups", "", text, remedy)
    yield from _unfilled(facts.map)
    yield from _racks(facts)


def _racks(facts: Facts) -> Iterator[Finding]:
    nodes = facts.map.nodes.values()
    if not (of_zone := racks_of_zones((node.zone, node.rack) for node in nodes)):
        return
    if bare := facts.zones - of_zone.keys():
        yield finding(
            "rack-unknown", "", f"no rack is known for {_some(bare)}", "sheepctl node rack"
        )
    torn = {node.zone for node in nodes if node.rack and node.rack != of_zone[node.zone]}
    if torn and len(facts.zones) > 1:
        text = f"the nodes of {_some(torn)} name different racks"
        yield finding("racks-differ", "", text, "sheepctl node rack")
    racks = {n.id: n.rack or of_zone[n.zone] for n in nodes if n.zone in of_zone}
    if len(set(racks.values())) > 1:
        yield from _losses(facts.map, racks)
        yield from _overloads(facts.map, racks)


def _unfilled(cluster_map: ClusterMap) -> Iterator[Finding]:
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
    for why, nodes in sorted(gone.items()):
        text = f"the copies of node {_some(nodes)} are not rebuilt, because {why}"
        yield finding("copies-not-rebuilt", "", text, "bring back or replace what is missing")


def _losses(cluster_map: ClusterMap, racks: Mapping[int, str]) -> Iterator[Finding]:
    """Groups and stripes that lack a member are left out: they are reported as such."""
    for copies, groups in cluster_map.used_pools.items():
        whole = (group.sync for group in groups if len(group.sync) >= copies_in(copies) > 1)
        if vital := vital_racks(whole, racks, cluster_map.needed(copies)):
            text = (
                f"losing one rack ({_some(vital)}) would stop writes to the pool of"
                f" {describe_pool(copies)}"
            )
            remedy = f"it needs hosts in {2 + copies_in(copies) % 2} racks"
            yield finding("rack-vital", "", text, remedy)
    for pool in cluster_map.cold.values():
        code = pool.code
        rows = ([s.holder for s in stripe.slots if s.holder is not None] for stripe in pool.stripes)
        if vital := vital_racks((row for row in rows if len(row) == code.shards), racks, code.data):
            text = f"losing one rack ({_some(vital)}) would make cold data unreadable"
            remedy = f"{code} needs hosts in {-(-code.shards // code.parity)} racks"
            yield finding("rack-vital", "", text, remedy)


def _overloads(cluster_map: ClusterMap, racks: Mapping[int, str]) -> Iterator[Finding]:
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
        text = (
            f"rack {_some(small)} will fill up first, as keeping copies apart gives it more than"
            " its share"
        )
        yield finding("rack-small", "", text, "add drives there")


def _some(names: Collection[str]) -> str:
    return some(sorted(names), NAMED)
