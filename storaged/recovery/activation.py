"""Activation: having the leader end a group's mark before the group is used.

The mark lets a former member take the group over (sheepfs.core.unwritten). That would undo a write
or a flush, and after an outage it could change what was read. So the gate refuses these until the
mark is gone.

One request covers all groups of the pool that this node is ready to write in, or each would cost
an epoch. A cluster's only node waits for no use: its groups are whole once they have peered.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.splitting import Group
from storaged.replica.gate import Gate
from storaged.replica.joining import JoinedGroup

AGAIN_S = 0.2
REJOIN_S = 3.0
"""How long a read waits for standbys that are rejoining a group with too few members for writes.
If it did not wait, the group would depend on this node alone for a moment."""


def request_to_end_mark(cluster_map: ClusterMap, group: Group) -> JoinedGroup:
    """Return what the leader is told. It lapses when the group's members change."""
    pool, pg = group
    return JoinedGroup(pool, pg, -cluster_map.pools[pool][pg].changed)


class Activation:
    """Asks the leader, through `tell`, to end marks. `peer_wait_s` returns the setting.

    `wanted`: the groups that it is asking for; the leader has this node confirm them. Their
    `changed` is negated, so that a late report of a resync is not mistaken for such a request.
    """

    def __init__(
        self,
        gate: Gate,
        tell: Callable[[list[JoinedGroup]], Awaitable[None]],
        peer_wait_s: Callable[[], float],
    ) -> None:
        self.wanted: list[JoinedGroup] = []
        self._gate = gate
        self._tell = tell
        self._peer_wait_s = peer_wait_s
        self._refused_at: dict[JoinedGroup, float] = {}
        """The requests for marked groups that somebody wants to use -> when that was first refused.
        A request lapses when its group's members change."""
        self._news = trio.Event()
        gate.on_refused_use = self._note

    def _request_for(self, group: Group) -> JoinedGroup:
        return request_to_end_mark(self._gate.map, group)

    def _note(self, group: Group) -> None:
        self._refused_at.setdefault(self._request_for(group), trio.current_time())
        self._news.set()

    def map_changed(self) -> None:
        """Follow the gate's new map."""
        gate = self._gate
        self._refused_at = {
            request: at
            for request, at in self._refused_at.items()
            if request[:2] in gate.map.unwritten and request == self._request_for(request[:2])
        }
        if len(gate.map.nodes) == 1:
            for group in gate.map.unwritten:
                self._note(group)
        elif self._refused_at:
            self._news.set()

    async def run(self) -> None:
        """Ask until cancelled. If a request is lost, the next refusal repeats it."""
        gate = self._gate
        while True:
            await self._news.wait()
            self._news = trio.Event()
            pools = {request.pool for request in self._refused_at}
            self.wanted = [
                self._request_for((pool, pg))
                for pool, pg in gate.map.unwritten
                if pool in pools and gate.node in gate.sync_members(pool, pg)
                if gate.map.writable(pool, pg) or self._has_waited_enough((pool, pg))
            ]
            if self.wanted:
                await self._tell(self.wanted)
                self.wanted = []
            await trio.sleep(AGAIN_S)
            if len(gate.map.nodes) == 1:
                self.map_changed()

    def _has_waited_enough(self, group: Group) -> bool:
        """Return whether a group that takes no writes should end the claims for a read or flush."""
        mark = self._gate.map.mark(*group)
        refused_at = self._refused_at.get(self._request_for(group))
        if refused_at is None or not mark.nodes:
            return False
        waited_s = trio.current_time() - refused_at
        if not mark.is_resumed:
            # Hosts often lose power seconds apart. If this one is next and does not come back, the
            # group resumes only if the others still have their claims.
            return waited_s >= self._peer_wait_s()
        joining = self._gate.map.pools[group[0]][group[1]].joining
        return set(mark.claimants).isdisjoint(joining) or waited_s >= REJOIN_S
