"""What a node reports of its recovery."""

from sheepfs.core.records import RecoveryRecord
from sheepfs.core.wire import Op
from sim.outages import configure
from sim.stories import MIB, change, tell
from sim.world import down

OBJECTS = 8


def test_objects_that_are_copied_in_parallel_count_once():
    async def story(world, cluster):
        configure(world, "recovery", RecoveryRecord(parallel=4))
        await cluster.catalog.vdis.create("vm.raw", OBJECTS * 4 * MIB, 3)
        await change(cluster, "vm.raw", 0, b"x" * 4096)
        with down(node := world.nodes[-1]):
            await node.stop()
            for index in range(OBJECTS):
                await change(cluster, "vm.raw", index * 4 * MIB, b"y" * 4096)
        await world.wait_whole()
        statuses = [await link.call_json(Op.STATUS) for link in cluster.router.links.values()]
        pulled = sum(status["pulled_bytes"] for status in statuses)
        assert pulled >= OBJECTS * 4096
        assert sum(status["recovery"]["bytes_done"] for status in statuses) == pulled

    tell(story, groups=1, as_it_is=True)
