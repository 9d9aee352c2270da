"""A cluster of one real node in this process, with etcd in memory: for tests of transfers.

Unlike the simulation, it runs beside real threads, pipes and programs. The node starts with the
first disk, and holds the only copy in every pool. Nothing is reclaimed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from fakes.memory_etcd import FakeServer
from fakes.snapshot_taker import KEYS, put
from fakes.static_cluster import PG_COUNT, StaticCluster
from harness.scratch import SCRATCH
from sheepfs.admin.base.client import Client
from sheepfs.admin.transfer.access import Access
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.connecting import join
from sheepfs.core.clustermap import PlacementGroup
from sheepfs.core.records import ClusterConfig
from sheepfs.metadata.catalog import Catalog
from sheepfs.net.router import Router
from sheepfs.runtime.callbacks import completion
from sheepfs.runtime.journal import Journal
from sheepfs.runtime.tasks import plain_errors


class Site(Access):
    """The real `Access`, of which nothing is overridden, with shorthands for tests."""

    def __init__(self, mount: Cluster, etcd: FakeServer, nodes: StaticCluster) -> None:
        super().__init__(mount)
        self.mount = mount
        self.client = Client.over(mount)
        self.etcd = etcd
        self.node = nodes.nodes[1]

    @property
    def names(self) -> list[str]:
        """Of all disks, also those that are deleted and in use."""
        keys = self.etcd.keys
        return sorted(key.removeprefix(KEYS.vdis) for key in keys if key.startswith(KEYS.vdis))

    async def contents(self, name: str, tag: str = "") -> bytes:
        image = await self.image(await self.find(name, tag))
        return await image.read(0, image.size)

    async def read(self, name: str, offset: int, length: int) -> bytes:
        return await (await self.image(await self.find(name))).read(offset, length)

    async def write(self, name: str, offset: int, data: bytes) -> None:
        async with self.open(name) as volume:
            await completion(lambda done: volume.write(offset, data, done))

    async def punch(self, name: str, offset: int, length: int) -> None:
        async with self.open(name) as volume:
            await volume.punch(offset, length)

    async def resize(self, name: str, size: int) -> None:
        await self.mount.resize((await self.find(name)).vdi, size)

    @asynccontextmanager
    async def held_elsewhere(self, name: str) -> AsyncIterator[None]:
        """Have another mount hold a disk that was opened before."""
        async with (
            join(self.etcd.client(), KEYS.cluster_name, "elsewhere:1:/mnt") as other,
            Access(other).open(name) as volume,
        ):
            await volume.attach()
            yield


async def _start_when_needed(nodes: StaticCluster, etcd: FakeServer, router: Router) -> None:
    store = etcd.client()
    async with store.watch(KEYS.pools) as hints:
        async for _ in hints:
            if (await store.list(KEYS.pools))[0]:
                break
    await nodes.nodes[1].start()
    nodes._set(1, dict.fromkeys((1, 2, 3), (PlacementGroup(1, (1,), ()),) * PG_COUNT))
    await put(store, KEYS.map, nodes.map.encoded)
    router.take_map(nodes.map)


@asynccontextmanager
async def one_node() -> AsyncIterator[Site]:
    """Run an empty cluster."""
    with TemporaryDirectory(dir=SCRATCH) as folder, plain_errors():
        async with trio.open_nursery() as nursery:
            nodes, etcd = StaticCluster(Path(folder), nursery, 1, 1), FakeServer()
            await put(etcd.client(), KEYS.config, ClusterConfig(nodes.uuid, PG_COUNT).encode())
            router = Router(nodes.uuid, nodes.fetch)
            await nursery.start(router.run)
            nursery.start_soon(_start_when_needed, nodes, etcd, router)
            mount = Cluster(Catalog(etcd.client(), KEYS), router, "here:1:test", nursery, Journal())
            yield Site(mount, etcd, nodes)
            nursery.cancel_scope.cancel()
