"""Empty pools that wait for dead nodes: no VDI or snapshot has anything in them.

Their groups are recreated on running nodes, so that an operator can remove the dead one, and status
reports no harmless losses. The pool itself stays in the map, for a client about to use it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.metadata.catalog import Catalog
from storaged.leader.leader import Leader

log = logging.getLogger(__name__)


class EmptyPoolFinder:
    """Finds such pools, and has the leader recreate them.

    `check_etcd` raises SheepError if etcd's state is older than this node's.
    """

    def __init__(
        self, catalog: Catalog, leader: Leader, check_etcd: Callable[[], Awaitable[None]]
    ) -> None:
        self._catalog = catalog
        self._leader = leader
        self._check_etcd = check_etcd
        self._used: object = None
        """The inputs of the last check that found all waiting pools in use."""

    async def look(self, current: ClusterMap, reclaims: Sequence[tuple[int, int]]) -> None:
        """Look for such pools, unless nothing was deleted since they were all in use.

        Every deletion adds to `reclaims`. Raises SheepError: etcd cannot be trusted now.
        """
        waiting = waiting_pools(current)
        seen = waiting, tuple(reclaims)
        if not waiting or seen == self._used:
            return
        await self._check_etcd()
        empty = await self._catalog.roots.empty_pools(waiting)
        if empty.pools:
            self._leader.renew(empty)
        else:
            self._used = seen


def waiting_pools(current: ClusterMap) -> frozenset[int]:
    """Return the pools with a group whose last members are all down."""
    down = {node.id for node in current.nodes.values() if node.state is NodeState.DOWN}
    if not down:
        return frozenset()
    return frozenset(
        copies
        for copies, groups in current.pools.items()
        if any(down.issuperset(group.sync) for group in groups)
    )
