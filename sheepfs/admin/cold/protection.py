"""What cold data survives, and what is weak about a new pool. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from sheepfs.admin.base.records import Protection
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.placement import AnyCandidate, place
from sheepfs.core.racks import racks_of_zones, vital_racks
from sheepfs.core.stripe_layouts import tolerance
from sheepfs.core.stripes import Code

ONE_WAY = ""
"""A released name for a warning that the first cold pool no longer needs."""


def protection(cluster_map: ClusterMap, holders: Iterable[int | None], needed: int) -> Protection:
    """Return what data survives that is on these nodes, and can be read from `needed` of them."""
    nodes = (cluster_map.nodes[n] for n in holders if n is not None and n in cluster_map.nodes)
    zones = Counter(node.zone for node in nodes if node.state is not NodeState.DOWN)
    spare, sizes = zones.total() - needed, sorted(zones.values(), reverse=True)
    if spare < 0:
        return Protection(-1, -1)
    return Protection(max(n for n in range(len(sizes) + 1) if sum(sizes[:n]) <= spare), spare)


def stripe_protection(cluster_map: ClusterMap, number: int, pg: int) -> Protection:
    """Return what the packs of one stripe survive now."""
    if (pool := cluster_map.cold.get(number)) is None:
        return Protection(-1, -1)
    holders = (slot.holder for slot in pool.stripes[pg].slots)
    return protection(cluster_map, holders, pool.code.data)


def weakest(protections: Iterable[Protection]) -> Protection | None:
    """Return what all of them survive; None if there are none."""
    found = list(protections)
    if not found:
        return None
    return Protection(min(each.zones for each in found), min(each.nodes for each in found))


def weaknesses(code: Code, nodes: Mapping[int, AnyCandidate]) -> list[str]:
    """Return what an operator must accept about a code that fits these nodes."""
    found = tolerance(code, nodes)
    assert found is not None
    warnings = []
    if found.zones < 2:
        text = f"{code} survives the loss of only {Protection(found.zones, found.nodes)}"
        warnings.append(
            text + (", and after that any bad block loses data" if code.parity == 1 else "")
        )
    of_zone = racks_of_zones((node.zone, node.rack) for node in nodes.values())
    racks = {n: of_zone.get(node.zone, "") for n, node in nodes.items()}
    if len({*of_zone.values()}) > 1 and vital_racks(place(nodes, code.shards, 1), racks, code.data):
        warnings.append(f"{code} does not survive the loss of a rack")
    if not found.has_spare:
        warnings.append(
            f"there is no spare host to rebuild {code} on: after the loss of a host, cold data"
            " stays degraded and nothing is packed until it is replaced"
        )
    return warnings
