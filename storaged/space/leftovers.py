"""Freeing the space of groups that have moved to other nodes.

Always holds:
- A copy is deleted only when every member of its group has just reported the same or a newer
  version, and this node is neither a member nor expected back (I4).
- A node that was given up keeps its copies until the leader has decided which groups it gets back.
- If any member's copy is missing, older or damaged, the local one goes to quarantine: it may be the
  only good one.
- Only groups with all their copies are cleared; otherwise this node's may still be needed.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Mapping

from sheepfs.core.clustermap import ClusterMap, NodeState, PlacementGroup
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.core.geometry import describe_oid, layer_of, serial_of
from sheepfs.core.pools import class_of_pool, copies_in
from sheepfs.core.spread import places_for
from sheepfs.net.object_lists import list_objects
from sheepfs.runtime.tasks import sleep_about
from sheepfs.runtime.turns import Turn
from storaged.replica.replica import Replica
from storaged.store.waiting import when_ready

log = logging.getLogger(__name__)

LOOK_EVERY_S = 5.0


def is_whole(cluster_map: ClusterMap, copies: int, group: PlacementGroup) -> bool:
    """Return whether a group has all copies that there are places for, on nodes that are up."""
    nodes = cluster_map.nodes
    return (
        not (group.joining or group.away)
        and all(n in nodes and nodes[n].state is not NodeState.DOWN for n in group.sync)
        and (
            len(group.sync) >= copies_in(copies) or len(group.sync) >= _places(cluster_map, copies)
        )
    )


def _places(cluster_map: ClusterMap, pool: int) -> int:
    nodes = [n for n in cluster_map.nodes.values() if n.is_of(class_of_pool(pool)) and n.weight > 0]
    present = (n.zone for n in nodes if n.state is not NodeState.DOWN)
    absent = (n.zone for n in nodes if n.state is NodeState.DOWN)
    return max(1, places_for(copies_in(pool), present, absent).members)


class Leftovers:
    """Removes what this node still has of groups that it has left."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._gate = replica.gate

    async def run(self) -> None:
        """Poll, and clean up whenever the map has changed or work was left over."""
        seen = 0
        while True:
            await sleep_about(LOOK_EVERY_S)
            epoch = self._gate.map.epoch
            if epoch != seen and await self.look():
                seen = epoch

    async def look(self) -> bool:
        """Remove what may go; return whether nothing is left that must wait."""
        cluster_map = self._gate.map
        if cluster_map.restore:
            return True  # The end of the hold is a new map.
        done, turn = True, Turn()
        for copies, pg in list(self._left(cluster_map)):
            await turn.give_way()
            if not self._replica.store.groups.has_objects(copies, pg):
                continue
            group = cluster_map.pools[copies][pg]
            if not is_whole(cluster_map, copies, group):
                done = False
                continue
            try:
                await self._clear(copies, pg, group)
            except SheepError as error:
                done = False
                log.debug("keeping the leftovers of group %d of pool %d: %s", pg, copies, error)
        return done

    def _left(self, cluster_map: ClusterMap) -> Iterator[tuple[int, int]]:
        if not self._gate.is_known:
            return  # The map describes an earlier run.
        for copies, pg in self._replica.store.groups.occupied():
            if pg < len(cluster_map.pools.get(copies, ())) and self._has_left(copies, pg):
                yield copies, pg

    def _has_left(self, copies: int, pg: int) -> bool:
        group = self._gate.map.pools[copies][pg]
        standby = self._gate.map.mark(copies, pg).nodes
        return self._gate.node not in (*group.members, *group.away, *group.former, *standby)

    async def _clear(self, copies: int, pg: int, group: PlacementGroup) -> None:
        replica, store = self._replica, self._replica.store
        theirs = [await self.versions(node, copies, pg) for node in group.sync]
        ours = await replica.local.list_group(copies, pg)
        # Children before their parents: then none has to be retired.
        ours = sorted(ours, key=lambda own: serial_of(layer_of(own.oid)), reverse=True)

        def clear(oid: int, number: int) -> str:
            if self._gate.map.pools[copies][pg] != group or not self._has_left(copies, pg):
                raise UnreachableError("the group changed meanwhile")
            now = store.get(oid)
            if now is None or replica.requests.is_held(oid):
                return "skipped"
            others = {versions.get(oid, -1) for versions in theirs}
            # A newer version may be based on less than what an operator gave up with this node.
            if others == {now.version} or (min(others) >= now.version and not number):
                store.delete(oid)
                return "removed"
            store.quarantine(oid, number)
            log.warning("%s: this old copy may be the only one; quarantined", describe_oid(oid))
            return "quarantined"

        counts, turn = Counter[str](), Turn()
        for own in ours:
            number = await replica.local.given_up.unused_number(own.oid)
            counts[await when_ready(clear, own.oid, number)] += 1
            await turn.give_way()
        log.info(
            "group %d of pool %d has moved away: %d objects removed, %d quarantined",
            pg, copies, counts["removed"], counts["quarantined"],
        )  # fmt: skip

    async def versions(self, node: int, copies: int, pg: int) -> Mapping[int, int]:
        """Return object -> version of a member's copies, without damaged ones."""
        link = self._replica.peers.link(node)
        rows = await list_objects(link, copies, pg, self._gate.map.epoch)
        return {row.oid: row.version for row in rows if not row.damaged}
