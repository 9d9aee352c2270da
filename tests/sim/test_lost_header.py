"""Stories about objects that lose their headers, and so their versions and sources."""

import pytest
import trio

from sheepfs.callbacks import read_bytes
from sheepfs.core.geometry import data_object, format_oid
from sim.test_stories import MIB, change, tell
from sim.world import down
from storaged.store import dirtylog
from storaged.store.format import META_OFFSET

pytestmark = pytest.mark.files_engine


@pytest.mark.parametrize("new", [b"b" * 4096, bytes(4096)], ids=["written", "discarded"])
def test_stale_copies_do_not_overrule_one_that_lost_its_header(new):
    async def story(world, cluster):
        dirtylog.MAX_MARKS = 4096  # `tell` restores it.
        record = await cluster.catalog.vdis.create("v1.raw", 4 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 8192)
        await world.wait_whole()
        first, second, third = world.nodes
        name = format_oid(data_object(record.layer, 0))
        (path,) = [path for path in first.disk.paths("objects") if path.endswith(name)]
        with down(second, third):
            await third.stop()
            await change(cluster, "v1.raw", 0, new)
            await second.replace_disk()
            await trio.sleep(20)
            await first.kill(power=False)
            first.disk.rot(path, META_OFFSET + 20)
        await trio.sleep(30)
        async with cluster.opened(record.id) as volume:
            assert await read_bytes(volume, 0, 8192) == new + b"a" * 4096

    tell(story)


def test_an_overlay_whose_sources_were_searched_is_copied_to_a_new_disk():
    async def story(world, cluster):
        dirtylog.MAX_MARKS = 4096  # `tell` restores it.
        record = await cluster.catalog.vdis.create("v1.raw", 4 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 8192)
        await cluster.snapshot(record.id, "before")
        await change(cluster, "v1.raw", 0, b"b" * 4096)
        await world.wait_whole()
        async with cluster.opened(record.id) as volume:
            await volume.attach()
            name = format_oid(data_object(volume.attached.open_layer, 0))
        with down(*world.nodes):
            for node in world.nodes:
                await node.kill(power=False)
                (path,) = [path for path in node.disk.paths("objects") if path.endswith(name)]
                node.disk.rot(path, META_OFFSET + 20)
        await trio.sleep(30)
        async with cluster.opened(record.id) as volume:
            assert await read_bytes(volume, 0, 8192) == b"b" * 4096 + b"a" * 4096
        for node in world.nodes:
            with down(node):
                await node.replace_disk()
            await trio.sleep(20)
            await world.wait_whole()

    tell(story)
