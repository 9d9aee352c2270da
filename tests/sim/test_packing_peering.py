"""Stories in which members peer after a pack was lost, and one of them does not name it."""

from __future__ import annotations

import pytest
import trio

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.runtime.callbacks import read_bytes
from sim.directories import remove_file
from sim.packed_cluster import BLOCKS, DISK, noise, told
from sim.world import down

pytestmark = pytest.mark.usefixtures("final_drops")

HOT = BLOCKS * BLOCK_SIZE
"""The offset of a block that is in no pack."""


async def unpack_at(cold, node):
    """Pack the disk, except at one member."""
    await cold.pack()
    await cold.pause_packing()
    (oid,) = cold.objects(node)
    await cold.on(node, cold.at(node).tiering.adoption.unpack, oid, cold.packs_at(node))


async def lose_shards(world):
    """End all nodes at once, and remove their shards."""
    async with trio.open_nursery() as nursery:
        for node in world.nodes:
            nursery.start_soon(node.stop)
    for node in world.nodes:
        for path in node.disk.paths("packs"):
            remove_file(node.disk, path)


@told()
async def test_a_copy_with_a_lost_pack_keeps_its_blocks_if_the_other_lost_its_own(world, cold):
    await unpack_at(cold, whole := cold.members[0])
    await cold.write(HOT, noise(1))
    with down(*world.nodes):
        await lose_shards(world)
        remove_file(whole.disk, "segments/0")
    await trio.sleep(20)
    async with cold.mount.opened((await cold.mount.lookup(DISK)).id) as volume:
        assert await read_bytes(volume, HOT, BLOCK_SIZE) == noise(1)
