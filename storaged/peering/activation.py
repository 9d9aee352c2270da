"""Before a resumed group takes its first write, the map must say that absent nodes may miss it.

The gate refuses the write meanwhile. One request covers all groups of the pool that this node is
ready to write in, or each would cost an epoch. A cluster's only node waits for no write: its groups
are whole once they have peered.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from storaged.replica.gate import Gate
from storaged.replica.joining import JoinedGroup

AGAIN_S = 0.2


class Activation:
    """Asks the leader, through `tell`, to remove marks (sheepfs.core.unwritten).

    `wanted`: the groups that it is asking for; the leader has this node confirm them. Their
    `changed` is negated, so that a late report of a resync is not mistaken for such a request.
    """

    def __init__(self, gate: Gate, tell: Callable[[list[JoinedGroup]], Awaitable[None]]) -> None:
        self.wanted: list[JoinedGroup] = []
        self._gate = gate
        self._tell = tell
        self._refused: set[tuple[int, int]] = set()
        self._news = trio.Event()
        gate.on_refused_write = self._note

    def _note(self, group: tuple[int, int]) -> None:
        self._refused.add(group)
        self._news.set()

    def map_changed(self) -> None:
        """Follow the gate's new map."""
        if len(self._gate.map.nodes) == 1:
            for group in self._gate.map.unwritten:
                self._note(group)

    async def run(self) -> None:
        """Ask until cancelled. If a request is lost, the holder's next attempt repeats it."""
        gate = self._gate
        while True:
            await self._news.wait()
            pools = {pool for pool, _ in self._refused & gate.map.unwritten.keys()}
            self._refused, self._news = set(), trio.Event()
            self.wanted = [
                JoinedGroup(pool, pg, -gate.map.pools[pool][pg].changed)
                for pool, pg in gate.map.unwritten
                if pool in pools and gate.map.writable(pool, pg)
                if gate.node in gate.sync_members(pool, pg)
            ]
            if self.wanted:
                await self._tell(self.wanted)
                self.wanted = []
            await trio.sleep(AGAIN_S)
            self.map_changed()
