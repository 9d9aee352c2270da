"""How long recovery rests after a round that found no room on the drive."""

import trio

from e2e.soak import slow
from sim.stories import MIB, change, tell
from sim.world import down
from storaged.recovery.fetcher import Fetcher

BLOCK = 4096
OBJECTS = 4


@slow
def test_fetches_that_will_not_be_repeated_do_not_lengthen_the_rest(monkeypatch):
    fetched = []
    fetch = Fetcher.fetch

    async def throttled_fetch(self, oid):
        await trio.sleep(4)
        fetched.append(oid)
        return await fetch(self, oid)

    async def write_to_each_object(cluster, offset, size):
        for index in range(OBJECTS):
            await change(cluster, "vm.raw", index * 4 * MIB + offset, b"x" * size)

    async def story(world, cluster):
        await cluster.catalog.vdis.create("vm.raw", OBJECTS * 4 * MIB, 3)
        await write_to_each_object(cluster, 0, BLOCK)
        node = world.nodes[-1]
        with down(node):
            await node.kill(power=False)
            await write_to_each_object(cluster, MIB, 3 * MIB)
            node.disk.fill(0)
            monkeypatch.setattr(Fetcher, "fetch", throttled_fetch)
        await trio.sleep(40)
        assert len(fetched) == OBJECTS
        assert not world.is_whole()
        node.disk.fill(1 << 40)
        freed_at = trio.current_time()
        while not world.is_whole():
            await trio.sleep(1)
        assert trio.current_time() - freed_at < 40

    tell(story, groups=1, as_it_is=True)
