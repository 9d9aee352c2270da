"""Whether a node may have a newer copy of a VDI's map than its group serves (I4).

Always holds:
- A group that continues without comparing with a node names it in its members' status. The node
  records in etcd which maps it keeps in quarantine before it counts as compared. Both are read in
  that order, so a newer copy shows in at least one.
- Only the loss of all members brings a new doubt, so a node that is merely down holds nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import MALFORMED, ProtocolError, RecoveringError, UnreachableError
from sheepfs.core.geometry import map_object, pg_of, pool_of
from sheepfs.core.runs import set_bits
from sheepfs.core.wire import Op
from sheepfs.metadata.outage_records import COMPARED, OutageRecords
from sheepfs.metadata.roots import Roots
from sheepfs.net.router import Router

CALL_TIMEOUT_S = 10.0

Group = tuple[int, int]
Uncompared = dict[Group, list[int] | None]
"""Group -> the nodes that may have newer copies; None: its peering has not got that far."""


class StaleMapError(RecoveringError):
    """A map may be stale. The text says how to end the doubt."""


class StaleMaps:
    """Asks members and etcd. `local` gives a daemon's own status: it has no link to itself."""

    def __init__(
        self,
        router: Router,
        outages: OutageRecords,
        local: Mapping[int, Callable[[], Mapping[str, Any]]] | None = None,
    ) -> None:
        self._router = router
        self._outages = outages
        self._local = local or {}
        self._answers: dict[int, tuple[int, Uncompared]] = {}
        """Node -> an epoch in which it had done peering, and its answer then."""

    def last_outage(self) -> int:
        """Return a number that changes when earlier checks become void; 0: none is needed."""
        return self._router.map.last_outage

    async def check(self, roots: Roots) -> None:
        """Return if a family's maps, read from now on, name all that any copy of them needs.

        Raises:
            StaleMapError: they may not.
            SheepError: that is not known now.
        """
        cluster_map, lost = self._router.map, {}
        for root in roots.maps:
            for oid in (map_object(root.map, index) for index in set_bits(root.maps)):
                groups = cluster_map.pools.get(pool_of(oid))
                if groups and groups[pg := pg_of(oid, len(groups))].lost:
                    lost[pool_of(oid), pg] = root.what
        for group, what in lost.items():
            if node := await self._uncompared(cluster_map, group):
                text = f"node {node} may have a newer map of {what} from before an outage"
                if cluster_map.nodes[node].state is NodeState.DOWN:
                    text += f"; start it, or if it is gone for good: sheepctl node remove {node}"
                raise StaleMapError(text)
        kept = await self._outages.kept_maps(cluster_map.nodes) if lost else ()
        for root in roots.maps:
            if root.map in kept:
                raise StaleMapError(
                    f"a node keeps another map of {root.what} in quarantine;"
                    " choose one with the option --keep of sheepctl cluster check --repair"
                )

    async def _uncompared(self, cluster_map: ClusterMap, group: Group) -> int:
        """Return a node that the group has not been compared with since its outage; 0: none."""
        members, nodes = cluster_map.pools[group[0]][group[1]], set[int]()
        for member in members.sync:
            if (told := (await self._ask(member, cluster_map.epoch)).get(group, [])) is None:
                raise RecoveringError(f"node {member} is peering")
            nodes.update(told)
        for node in sorted(nodes & cluster_map.nodes.keys()):
            if (await self._outages.get(f"{COMPARED}{node}")).epoch < members.lost:
                return node
        return 0

    async def _ask(self, node: int, epoch: int) -> Uncompared:
        as_of, answer = self._answers.get(node, (0, {}))
        if as_of == epoch:
            return answer
        if node in self._local:
            status = self._local[node]()
        elif link := self._router.link(node):
            status = await link.call_json(Op.STATUS, timeout_s=CALL_TIMEOUT_S)
        else:
            raise UnreachableError(f"node {node} cannot be reached")
        try:
            if status["epoch"] != epoch:
                raise RecoveringError(f"node {node} has another cluster map")
            answer = {(pool, pg): nodes for pool, pg, nodes in status.get("uncompared", ())}
        except MALFORMED as error:
            raise ProtocolError(f"node {node} sent a bad status: {error}") from error
        if not status.get("peering"):
            self._answers[node] = epoch, answer
        return answer
