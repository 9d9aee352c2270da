"""Stories in which members peer after a pack was lost, and one of them does not name it."""

from __future__ import annotations

import pytest
import trio

from sheepfs.callbacks import read_bytes
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE
from sim.directories import copy_of, remove_file
from sim.packed_cluster import BLOCKS, DISK, POOL, noise, told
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


@told()
async def test_a_node_that_is_too_full_to_quarantine_such_a_copy_still_serves(world, cold):
    await cold.create("deleted.raw")
    await cold.set_policy(POOL, "deleted.raw")
    await cold.until("it is packed", cold.stored)
    await trio.sleep(5)
    stale, others = cold.members[2], cold.members[:2]
    world.restored.add(old := copy_of(stale.disk))
    await cold.mount.catalog.vdis.delete("deleted.raw", 0)
    del cold.content["deleted.raw"]
    await cold.until("its pack is dropped", lambda: not cold.stored())
    refused = []

    def quarantine(self, oid):
        refused.append(oid)
        raise NoSpaceError("its row finds no room")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(cold.at(stale).replica.store), "quarantine", quarantine)
        with down(*others):
            with down(stale):
                for node in world.nodes:
                    await node.kill(power=False)
                stale.disk = old
            await trio.sleep(2)
        await cold.until("it tries", lambda: refused)
        await cold.until("it serves", lambda: not cold.at(stale).replica.gate.peering)
        await cold.check_reads()
