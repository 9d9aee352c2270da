"""Cut the power of simulated nodes, and see whether a flush reports the loss."""

from __future__ import annotations

from functools import partial

import trio

from sheepfs.core.errors import SheepError
from sheepfs.runtime.callbacks import completion
from sheepfs.volume.volume import Volume
from sim.world import World

SIZE = 64 * 4096


async def power_off(world: World) -> None:
    async with trio.open_nursery() as nursery:
        for node in world.nodes:
            nursery.start_soon(partial(node.kill, power=True))


async def cut_power(world: World) -> None:
    """Cut the power of all nodes at once, and wait until the cluster is whole again."""
    await power_off(world)
    await world.wait_whole()


async def is_flushed(volume: Volume) -> bool:
    """Flush; tell whether that succeeded."""
    try:
        await completion(volume.flush)
    except SheepError:
        return False
    return True
