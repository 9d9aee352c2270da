"""Writes that make many objects share their marks."""

import pytest
import trio

from fakes.static_cluster import static_cluster
from fakes.static_mount import LAYER, StaticMount, StaticRecord
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from storaged.replica import marking


@pytest.mark.files_engine
async def test_a_region_in_which_many_spans_grow_is_marked_whole(tmp_path):
    async with static_cluster(tmp_path) as (cluster, _):
        mount, store = StaticMount(cluster, StaticRecord()), cluster.nodes[1].store
        await mount.start()
        await mount.write(marking.REGION * OBJECT_SIZE, b"a" * 4096)
        async with trio.open_nursery() as nursery:
            for span in range(8):
                nursery.start_soon(mount.write, span * marking.AHEAD * OBJECT_SIZE, b"a" * 4096)
        assert store.is_marked(data_object(LAYER, marking.REGION - 1))
        assert not store.is_marked(data_object(LAYER, 2 * marking.REGION - 1))
