"""Shards of a cold pool on real daemons: a node dies and is removed, and another one is drained."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from e2e.mounted_cluster import QuickCluster
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.cold_records import ColdPoolRecord
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.wire import Op
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.stored_map import read_map
from sheepfs.net.link import connect_node
from storaged.cold.pack_format import encode_shard, pool_of_pack
from storaged.cold.shards import ShardName
from storaged.store.format import cluster_hash
from unit.storaged.cold.samples import noise, opened, packed

pytestmark = [in_soak, pytest.mark.e2e]
KEYS = Keys("default")


class Zoned(QuickCluster):
    def _describe(self):
        super()._describe()
        for number, node in self.nodes.items():
            node.argv = [*node.argv, "--pgs=2", f"--zone=z{number}"]

    def map(self):
        async def read():
            async with Etcd(self.etcd_address) as store:
                found = await read_map(store, KEYS)
            return found.map if found else ClusterMap(0, "")

        return trio.run(read)

    def number_of(self, node):
        address = self.map().nodes[node].address
        return next(n for n in self.nodes if self.address(f"node{n}") == address)


async def create_pool(cluster, pool):
    async with Etcd(cluster.etcd_address) as store:
        put = Put(f"{KEYS.cold_pools}{pool}", ColdPoolRecord(pool, "1+2").encode())
        await store.commit(Transaction([], [put]))


async def put_shard(found, name, data):
    node = found.nodes[found.cold[pool_of_pack(name.pack)].stripes[0].slots[name.slot].node]
    async with connect_node(node.address, found.cluster, timeout_s=30) as link:
        await link.call(Op.MAP, found.encoded)
        await link.call(Op.SHARD_PUT, data, epoch=found.epoch, oid=name.pack, offset=name.slot)


def test_full_shards_are_rebuilt_and_moved(tmp_path):
    pack, payloads = opened(packed({n: noise(n) for n in range(BLOCKS_PER_OBJECT)}, "1+2"))
    pool = pool_of_pack(pack.id)
    cluster = Zoned(tmp_path / "data", node_count=5, secure=False)
    try:
        cluster.start()
        wait_for(lambda: len(cluster.map().nodes) == 5, 60, "all nodes")
        trio.run(create_pool, cluster, pool)
        wait_for(lambda: cluster.map().cold, 60, "the pool")
        found = cluster.map()
        pack = replace(pack, origin=pack.origin._replace(cluster=cluster_hash(found.cluster)))
        files = {ShardName(0, pack.id, n): encode_shard(pack, n, payloads[n]) for n in range(3)}
        for name, data in files.items():
            trio.run(put_shard, found, name, data)
        members = [str(slot.node) for slot in found.cold[pool].stripes[0].slots]
        assert "cold data" in cluster.sheepctl("node", "ok-to-stop", *members, check=False).stdout

        dead, drained = (cluster.number_of(int(node)) for node in members[:2])
        cluster.nodes[dead].kill()
        wait_for(lambda: cluster.map().nodes[int(members[0])].state == "down", 60, "the vote")
        cluster.sheepctl("node", "remove", members[0])
        cluster.sheepctl("node", "drain", members[1], "--wait", timeout_s=120)

        def is_stored():
            slots = cluster.map().cold[pool].stripes[0].slots
            return all(slot.is_filled for slot in slots) and slots

        wait_for(is_stored, 60, "the rebuild")
        for (name, data), slot in zip(files.items(), is_stored(), strict=True):
            number = cluster.number_of(slot.node)
            assert number not in (dead, drained)
            assert (cluster.node_directory(number) / name.path).read_bytes() == data
        left = cluster.node_directory(drained) / "packs"
        wait_for(lambda: not any(path.is_file() for path in left.rglob("*")), 60, "its deletion")
    finally:
        cluster.destroy()
