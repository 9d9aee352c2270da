"""Whether the nodes that hold a group's shards are so full that unused blocks must go at once."""

from __future__ import annotations

from contextlib import suppress
from math import inf

import trio

from sheepfs.core.errors import MALFORMED, SheepError
from sheepfs.core.room import NEARLY_FULL, room_of
from sheepfs.core.wire import Op
from sheepfs.runtime.tasks import gather
from storaged.replica.replica import Replica

KNOWN_S = 10.0
TIMEOUT_S = 1.0


class Pressure:
    """Asks other nodes on demand, each at most once in `KNOWN_S`. A silent one has room."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._asked: dict[int, float] = {}
        self._short: set[int] = set()

    async def is_high(self, pg: int) -> bool:
        """Return whether this node, or one of a stripe, is nearly full."""
        with suppress(SheepError):  # A failed disk ends the daemon by itself.
            if self._replica.store.room().used > NEARLY_FULL:
                return True
        gate, long_ago = self._replica.gate, trio.current_time() - KNOWN_S
        nodes = {n for pool in gate.map.cold.values() for n in pool.stripes[pg].nodes} - {gate.node}
        await gather(self._ask, [n for n in sorted(nodes) if self._asked.get(n, -inf) < long_ago])
        return not self._short.isdisjoint(nodes)

    async def _ask(self, node: int) -> None:
        self._asked[node] = trio.current_time()
        self._short.discard(node)
        with suppress(SheepError, *MALFORMED):
            status = await self._replica.peers.link(node).call_json(Op.STATUS, timeout_s=TIMEOUT_S)
            if room_of(status).used > NEARLY_FULL:
                self._short.add(node)
