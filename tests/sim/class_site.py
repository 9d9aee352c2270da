"""A simulated site with SSDs and hard disks, for stories."""

import trio

from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import vdis
from sheepfs.admin.nodes import classes
from sheepfs.admin.nodes.default_copies import set_default_copies
from sheepfs.core.pools import make_pool
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import read_bytes
from sim.class_moves import pools_named_by
from sim.stories import MIB, tell, write
from sim.world import POLL_S, PORT

OBJECT = 4 * MIB
ON_SSD, ON_HDD = make_pool(2, "ssd"), make_pool(2, "hdd")


async def until(condition):
    while not condition():
        await trio.sleep(POLL_S)


class Site:
    """Four hosts: the first two have an SSD, the others a hard disk. Disks get two copies."""

    def __init__(self, world, cluster):
        self.world, self.cluster, self.client = world, cluster, Client.over(cluster)
        by_address = {node.address: node.id for node in world.map().nodes.values()}
        ids = [by_address[f"{node.name}:{PORT}"] for node in world.nodes]
        self.ssds, self.hdds = ids[:2], ids[2:]

    async def start(self):
        for node in self.hdds:
            await classes.set_node_class(self.client, node, "hdd")
        await set_default_copies(self.client, 2)
        await until(lambda: self.cluster.router.map.of_class("hdd") == set(self.hdds))

    async def disk(self, name, device_class, objects=2):
        made = await vdis.create(self.client, name, objects * OBJECT, device_class=device_class)
        async with self.cluster.opened(made.id) as volume:
            for index in range(objects):
                await write(volume, index * OBJECT, bytes([index + 1]) * 4096)
        return made

    async def check(self, item):
        async with self.cluster.opened(item.id) as volume:
            for index in range(item.size // OBJECT):
                assert await read_bytes(volume, index * OBJECT, 4096) == bytes([index + 1]) * 4096

    async def check_in(self, pool, disk):
        await self.check(disk)
        assert await pools_named_by(self.cluster, disk.id) == {pool}
        found = await vdis.get(self.client, disk.id)
        assert (found.record.pool, found.is_moving) == (pool, False)

    async def until_empty(self, ids):
        for node in ids:
            while (await self.cluster.router.link(node).call_json(Op.STATUS))["objects"]:
                await trio.sleep(1)

    async def move_half(self, disk, device_class):
        with trio.CancelScope() as scope:
            await vdis.set_class(self.client, disk.id, device_class, lambda *_: scope.cancel())


def on_site(story):
    async def told_there(world, cluster):
        site = Site(world, cluster)
        await site.start()
        await story(site, site.client)

    def test():
        tell(told_there, groups=2, nodes=4, as_it_is=True)

    return test
