"""Run a story with one mount in the simulated world, and steps that many stories share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.connecting import join
from sheepfs.core.errors import SheepError
from sheepfs.runtime.callbacks import completion
from sheepfs.volume.frozen import FrozenVolume
from sheepfs.volume.volume import Volume
from sim.machine import HOST
from sim.network import SimClock
from sim.planted import planted
from sim.world import CLUSTER, World, determined

MIB = 1 << 20
LONGEST_WAIT_S = 10.0
"""Of a client, when one thing fails (docs/reference/reliability.md)."""


def tell(
    story: Callable[[World, Cluster], Awaitable[None]],
    groups: int = 0,
    nodes: int = 3,
    *,
    as_it_is: bool = False,
) -> None:
    """Run a story with one mount and so many groups (0: some) and nodes.

    Args:
        as_it_is: lease times and the like are those of the product, none drawn by chance.
    """
    world = World(0, nodes=nodes)
    world.pg_count = groups or world.pg_count
    if as_it_is:
        world.knobs.clear()

    async def main() -> None:
        with trio.fail_after(300):
            async with world.running():
                await world.wait_nodes()
                host = world.network.host("mount")
                HOST.set(host)
                async with join(world.etcd_client(host), CLUSTER, "mount", network=host) as cluster:
                    await story(world, cluster)
                    await cluster.close()

    with determined(world, 0):
        trio.run(main, clock=SimClock(world.network))


async def write(volume: Volume | FrozenVolume, offset: int, data: bytes) -> None:
    """Write, and wait until it is acknowledged."""
    await completion(lambda done: volume.write(offset, data, done))


async def change(cluster: Cluster, name: str, offset: int, data: bytes) -> None:
    """Attach, write, flush and let go."""
    async with cluster.opened((await cluster.lookup(name)).id) as volume:
        await volume.attach()
        await completion(lambda done: volume.write(offset, data, done))
        await completion(volume.flush)


def cut_off(world: World, name: str, *others: str) -> None:
    """Let nothing pass between a host and others."""
    for other in others:
        world.network.cut(name, other)
        world.network.cut(other, name)


def is_joining(world: World) -> bool:
    """Return whether a node has yet to catch up with a group."""
    found = world.map()
    pools = found.pools.values() if found else ()
    return any(group.joining for groups in pools for group in groups)


def assert_found(bug: str, story: Callable[[], None]) -> None:
    """Have a story fail because of a planted bug."""
    failures = (AssertionError, SheepError, trio.TooSlowError)
    with planted(bug), pytest.raises((*failures, ExceptionGroup)) as caught:
        story()
    if isinstance(caught.value, ExceptionGroup):
        assert caught.value.split(failures)[1] is None, "the bug itself is broken"
