"""Which nodes a group's census concerns while it finds neither garbage nor a loss. Pure."""

from __future__ import annotations

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.splitting import Group, ancestors


def runs_of(cluster_map: ClusterMap, group: Group) -> frozenset[int]:
    """Return the incarnations that are up in a group, and in the stripes that it may use."""
    ids = set(cluster_map.pools[group[0]][group[1]].members)
    for _, pg in ancestors(cluster_map, group):
        ids.update(*(pool.stripes[pg].nodes for pool in cluster_map.cold.values()))
    nodes = (cluster_map.nodes[node] for node in ids if node in cluster_map.nodes)
    return frozenset(node.incarnation for node in nodes if node.state is not NodeState.DOWN)
