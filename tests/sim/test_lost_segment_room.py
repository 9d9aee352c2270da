"""A node whose drive no longer has room for a lost segment."""

import trio

from e2e.soak import in_soak
from fakes.drive import Drive
from sim.directories import remove_file
from sim.outages import LATER, NEW, WAIT_S, assert_well, content, end, health, prepare, start
from sim.stories import MIB, change, tell
from storaged.store import superblock


@in_soak
def test_the_node_stays_up_and_repairs_the_segment_once_there_is_room():
    async def story(world, cluster):
        node, _ = await prepare(world, cluster)
        await change(cluster, "v.raw", 0, NEW * 1024)
        await end(world.nodes, "stop")
        with Drive(node.disk).view() as view:
            paths = {path for oid in view.oids() for path, _ in view.places(oid).values()}
        for path in sorted(paths):
            remove_file(node.disk, path)
        node.disk.fill(2 * MIB)
        await start(world.nodes, 3 * WAIT_S)
        assert await content(cluster) == [NEW] * 3
        assert "free some space on its drive" in await health(cluster)
        assert superblock.read(node.disk).lost
        node.disk.fill(16 << 30)
        await change(cluster, "v.raw", 0, LATER)
        while superblock.read(node.disk).lost:
            await trio.sleep(1)
        await assert_well(world, cluster, [LATER, NEW, NEW])

    tell(story, groups=1, nodes=2, as_it_is=True)
