"""A story about device classes."""

import trio

from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import ClassesRecord, NodeWish, RecoveryRecord
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import read_bytes
from sim.stories import MIB, change, tell
from sim.world import POLL_S, PORT, down

OBJECTS = 4


def test_data_moves_to_the_hot_class_leaves_it_only_to_stay_safe_and_returns():
    async def story(world, cluster):
        def put(key, record):
            world.etcd.commit(Transaction([], [Put(key, record.encode())]))

        async def until(is_right):
            while not all(
                len(group.sync) == 3 and not group.joining and is_right(set(group.sync))
                for group in world.map().pools[3]
            ):
                await trio.sleep(POLL_S)

        async def write_all(content):
            for place in range(OBJECTS):
                await change(cluster, "v.raw", place * 4 * MIB, content * 4096)

        ids = {node.address: node.id for node in world.map().nodes.values()}
        *ssds, hdd1, hdd2 = (ids[f"{node.name}:{PORT}"] for node in world.nodes)
        await cluster.catalog.vdis.create("v.raw", OBJECTS * 4 * MIB, 3)
        await write_all(b"a")
        assert any(hdd1 in group.sync for group in world.map().pools[3])
        put(world.keys.setting("recovery"), RecoveryRecord(out_after_s=5.0))
        for node in (hdd1, hdd2):
            put(world.keys.wish(node), NodeWish(node, device_class="hdd"))
        put(world.keys.setting("classes"), ClassesRecord("ssd"))
        await until(lambda sync: sync == set(ssds))
        with down(world.nodes[0]):
            await world.nodes[0].kill(power=True)
            await until(lambda sync: sync - {hdd1, hdd2} == set(ssds[1:]))
            await write_all(b"b")
        await until(lambda sync: sync == set(ssds))
        for node in (hdd1, hdd2):
            while (await cluster.router.link(node).call_json(Op.STATUS))["objects"]:
                await trio.sleep(POLL_S)
        async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
            for place in range(OBJECTS):
                assert await read_bytes(volume, place * 4 * MIB, 4096) == b"b" * 4096

    tell(story, groups=4, nodes=5)
