"""Steps of stories in which crashed nodes return with damaged files."""

from __future__ import annotations

import trio

from sheepfs.admin.repair.damage import list_damage
from sheepfs.runtime.callbacks import OperationError, read_bytes
from sim.directories import remove_file
from sim.outages import OLD, ZEROS, end, health, start
from sim.stories import MIB, change, tell

BLOCK = 4096
IDLE_S = 7


def told(story, copies):
    """Run a story with a disk of four blocks."""

    async def prepared(world, cluster):
        await cluster.catalog.vdis.create("v.raw", 8 * MIB, copies)
        await change(cluster, "v.raw", 0, OLD + ZEROS + OLD + OLD)
        await story(world, cluster)

    tell(prepared, groups=1, nodes=copies, as_it_is=True)


async def content_after_start(world, cluster):
    """Return the first five blocks; None for an error."""
    await start(world.nodes[:1])
    await start(world.nodes[1:])
    await world.wait_whole()
    found = []
    async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
        for block in range(5):
            try:
                found.append(await read_bytes(volume, block * BLOCK, BLOCK))
            except OperationError:
                found.append(None)
    return found


async def listed(cluster):
    """Return the causes of damage that makes reads fail. Health must report it too."""
    await trio.sleep(IDLE_S)
    report = await list_damage(cluster, with_accepted=False)
    causes = {at.cause for file in report.files for at in file.ranges}
    assert bool(causes) == bool(await health(cluster))
    return causes


async def lose_logs(world, count):
    await trio.sleep(IDLE_S)  # Before a checkpoint, whole objects would be lost.
    await end(world.nodes)
    for node in world.nodes[:count]:
        remove_file(node.disk, "log")
