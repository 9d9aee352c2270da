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


@contextmanager
def orderly_start(world, nodes):
    """Have nodes register in turn, and the first one lead once all are there: one epoch."""
    register, run = daemon.register, Leader.run
    turn, registered = trio.Lock(), []

    async def register_in_turn(*arguments):
        async with turn:
            registered.append(await register(*arguments))
            return registered[-1]

    async def run_later(leader):
        if HOST.get() is world.nodes[0].host:
            while len(registered) < nodes:
                await trio.sleep(0.1)
            await trio.sleep(0.1)
        else:
            while world.keys.leader not in world.etcd.keys:
                await trio.sleep(0.2)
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
