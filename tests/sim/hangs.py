"""Nothing hangs while the cluster can serve: the check of liveness beside that of the data."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from sheepfs.core.stripe_placement import unreadable
from sim.clients import SimClient
from sim.world import PORT, World

LOOK_EVERY_S = 1.0
PATIENCE_S = 20.0
"""How long a client and the cluster have been well before an operation that old is a failure..."""
ROUND_TRIPS = 300
"""... and as much longer as so many messages take on the slowest way."""


async def watch(world: World, clients: Sequence[SimClient]) -> None:
    """Fail the seed when an operation hangs; runs until cancelled."""
    well_since = trio.current_time()
    patience_s = PATIENCE_S + ROUND_TRIPS * world.network.farthest_s
    awake_since = dict.fromkeys(clients, well_since)
    while True:
        await trio.sleep(LOOK_EVERY_S)
        now = trio.current_time()
        if not can_serve(world):
            well_since = now
        for client in clients:
            if client.host.paused or not client.host.alive:
                awake_since[client] = now
            for began, what in client.under_way.values():
                if now - max(well_since, awake_since[client], began) > patience_s:
                    world.fail(AssertionError(f"{client.name}: {what} hangs since {began:.1f} s"))
                    return


def can_serve(world: World) -> bool:
    """Return whether etcd, the network, and enough of every group and stripe are well.

    One whose disk hangs is no excuse for a group that can do without it.
    """
    found = world.map()
    if found is None or world.etcd.is_down or not world.network.is_well:
        return False
    if world.threads.delay_s or world.spoiled:
        return False
    if not all(client.is_well for client in world.clients.values()):
        return False
    up = [node for node in world.nodes if node.is_up and not node.host.paused]
    well = {f"{node.name}:{PORT}" for node in up}
    hung = {f"{node.name}:{PORT}" for node in up if node.name in world.threads.hung}
    if any(
        unreadable(found, {n for n, node in found.nodes.items() if node.address in well - hung})
    ):
        return False
    # After an outage a group waits for its last members, until the peer wait has ended.
    awaited = (node for mark in found.unwritten.values() if mark.is_resumed for node in mark.nodes)
    if any(found.nodes[n].address not in well - hung for n in awaited if n in found.nodes):
        return False
    return all(
        sum(found.nodes[node].address not in hung for node in group.sync) >= found.needed(copies)
        and all(found.nodes[node].address in well for node in group.members)
        for copies, groups in found.pools.items()
        for group in groups
    )
