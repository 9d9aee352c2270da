"""Activation: having the leader end a group's mark before the group is used.

The mark lets a standby take the group over (sheepfs.core.unwritten). That would undo a write, and
after an outage it could change what was read, so the gate refuses both until the mark is gone.

One request covers all groups of the pool that this node is ready to write in, or each would cost
an epoch. A cluster's only node waits for no use: its groups are whole once they have peered.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from sheepfs.core.splitting import Group
from storaged.replica.gate import Gate
from storaged.replica.joining import JoinedGroup

AGAIN_S = 0.2
REJOIN_S = 3.0
"""How long a read waits for standbys that are rejoining a group with too few members for writes.
If it did not wait, the group would depend on this node alone for a moment."""


class Activation:
    """Asks the leader, through `tell`, to end marks.

    `wanted`: the groups that it is asking for; the leader has this node confirm them. Their
    `changed` is negated, so that a late report of a resync is not mistaken for such a request.
    """

    def __init__(self, gate: Gate, tell: Callable[[list[JoinedGroup]], Awaitable[None]]) -> None:
        self.wanted: list[JoinedGroup] = []
        self._gate = gate
        self._tell = tell
        self._refused_at: dict[Group, float] = {}
        """Marked groups that somebody wants to use -> when that was first refused."""
        self._news = trio.Event()
        gate.on_refused_use = self._note

    def _note(self, group: Group) -> None:
        self._refused_at.setdefault(group, trio.current_time())
        self._news.set()

    def map_changed(self) -> None:
        """Follow the gate's new map."""
        gate = self._gate
        self._refused_at = {g: at for g, at in self._refused_at.items() if g in gate.map.unwritten}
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
            pools = {pool for pool, _ in self._refused_at}
            self.wanted = [
                JoinedGroup(pool, pg, -gate.map.pools[pool][pg].changed)
                for pool, pg in gate.map.unwritten
                if pool in pools and gate.node in gate.sync_members(pool, pg)
                if gate.map.writable(pool, pg) or self._is_read_due(pool, pg)
            ]
            if self.wanted:
                await self._tell(self.wanted)
                self.wanted = []
            await trio.sleep(AGAIN_S)
            if len(gate.map.nodes) == 1:
                self.map_changed()

    def _is_read_due(self, pool: int, pg: int) -> bool:
        """Return whether a group that takes no writes should give up its standbys for a read."""
        mark, refused_at = self._gate.map.mark(pool, pg), self._refused_at.get((pool, pg))
        if refused_at is None or mark.is_final:
            return False
        is_rejoining = not set(mark.standby).isdisjoint(self._gate.map.pools[pool][pg].joining)
        return not is_rejoining or trio.current_time() >= refused_at + REJOIN_S
