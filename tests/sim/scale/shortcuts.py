"""What makes a thousand daemons fit into one process. None of it changes a measured message."""

from __future__ import annotations

from contextlib import contextmanager
from functools import lru_cache
from unittest.mock import patch

import trio

from sheepfs.core import map_delta
from sheepfs.core.clustermap import ClusterMap
from sim.machine import HOST
from storaged import daemon
from storaged.leader.leader import Leader

REGISTERED_S = 10.0


@contextmanager
def orderly_start(world):
    """Have nodes register in turn, go on together, and follow the first: one epoch.

    Their periodic tasks then fall into the same events at every size.
    """
    register, run, turn = daemon.register, Leader.run, trio.Lock()

    async def register_in_turn(*arguments):
        async with turn:
            node = await register(*arguments)
        await trio.sleep_until(REGISTERED_S)
        return node

    async def run_later(leader):
        await trio.sleep_until(REGISTERED_S + (0.1 if HOST.get() is world.nodes[0].host else 0.2))
        await run(leader)

    with patch.object(daemon, "register", register_in_turn), patch.object(Leader, "run", run_later):
        yield


@contextmanager
def shared_maps(timed):
    """Have all hosts but the `timed` ones share each decoded map, which is immutable."""
    decode, apply, applied = ClusterMap.decode, map_delta.apply, {}
    cached = lru_cache(8)(decode)

    def shares():
        host = HOST.get()
        return host is None or host.name not in timed

    def decode_once(data):
        return cached(bytes(data)) if shares() else decode(data)

    def apply_once(base, delta):
        if not shares():
            return apply(base, delta)
        if delta not in applied:
            applied[delta] = apply(base, delta)
        return applied[delta]

    with (
        patch.object(ClusterMap, "decode", staticmethod(decode_once)),
        patch.object(map_delta, "apply", apply_once),
    ):
        yield
