"""The records with which a node announces itself in etcd."""

from __future__ import annotations

import trio

from fakes.memory_etcd import FakeEtcd
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import AliveRecord, ClusterConfig

KEYS = Keys("test")
CLUSTER = "c" * 32


async def alive_record(store: FakeEtcd, node: int) -> AliveRecord | None:
    found = await store.get(KEYS.alive_node(node))
    return AliveRecord.decode(found.value) if found else None


def put_config(store: FakeEtcd, cluster: str = CLUSTER) -> None:
    store.server.commit(Transaction([], [Put(KEYS.config, ClusterConfig(cluster, 8).encode())]))


async def until_announced(store: FakeEtcd, node: int = 1) -> AliveRecord:
    with trio.fail_after(60):
        while (record := await alive_record(store, node)) is None:
            await trio.sleep(0.05)
    return record
