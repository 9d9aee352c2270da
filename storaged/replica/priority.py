"""Whether a node's recovery restores redundancy, or only rebalances."""

from __future__ import annotations

from sheepfs.core.clustermap import ClusterMap, NodeState
from storaged.replica.gate import Gate
from storaged.replica.pacing import Work


def is_repairing(cluster_map: ClusterMap, node: int) -> bool:
    """Return whether a node joins a group that lacks copies, or fills a slot that nobody has."""
    for copies, groups in cluster_map.pools.items():
        if any(node in group.joining and len(group.sync) < copies for group in groups):
            return True
    up = {n for n, each in cluster_map.nodes.items() if each.state is not NodeState.DOWN}
    return any(
        slot.node == node and slot.holder not in up
        for pool in cluster_map.cold.values()
        for stripe in pool.stripes
        for slot in stripe.slots
    )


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
