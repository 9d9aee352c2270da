"""Whether a node's recovery restores redundancy, or only rebalances."""

from __future__ import annotations

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.pools import copies_in
from storaged.replica.gate import Gate
from storaged.replica.pacing import Work


def is_repairing(cluster_map: ClusterMap, node: int) -> bool:
    """Return whether a node joins a group that lacks copies, or fills a slot that nobody has."""
    for copies, pg in cluster_map.groups_of(node):
        group = cluster_map.pools[copies][pg]
        if node in group.joining and len(group.sync) < copies_in(copies):
            return True
    holders = (
        cluster_map.nodes.get(slot.holder or 0)
        for pool, pg in cluster_map.stripes_of(node)
        for slot in cluster_map.cold[pool].stripes[pg].slots
        if slot.node == node
    )
    return any(holder is None or holder.state is NodeState.DOWN for holder in holders)


class Priority:
    """While a node has repairs to do, its moves count as such: repairs may queue behind them."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._epoch = -1
        self._work = Work.REPAIR

    @property
    def work(self) -> Work:
        """What recovery counts as in the present epoch."""
        cluster_map = self._gate.map
        if cluster_map.epoch != self._epoch:
            self._epoch = cluster_map.epoch
            self._work = Work.REPAIR if is_repairing(cluster_map, self._gate.node) else Work.MOVE
        return self._work
