"""Which nodes a recovery hears."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import trio

from fakes.machine import FakeMachine
from fakes.memory_etcd import FakeEtcd
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.errors import UnreachableError
from sheepfs.core.keys import Keys
from sheepfs.core.metadata_export import Export
from sheepfs.core.records import ClusterConfig
from sheepfs.core.seen import EtcdMemory, HighestSeen
from sheepfs.recovery.procedure import import_metadata
from sheephost.restore.etcd_witnesses import ask_witnesses

CONFIG, KEYS = ClusterConfig("c" * 32), Keys("test")
GREETS_IN_S = 6.0
"""Measured on a node that refuses etcd and gets a tenth of a core."""


@asynccontextmanager
async def connect_to_busy_node(address, cluster, timeout_s=2.0, backoff=None):
    with trio.move_on_after(backoff.timeout_s if backoff else timeout_s) as patience:
        await trio.sleep(GREETS_IN_S)
    if patience.cancelled_caught:
        raise UnreachableError("no answer in time")
    yield SimpleNamespace(node=1, seen=HighestSeen(9), etcd_memory=EtcdMemory(), timeline="")


async def test_a_busy_node_of_the_other_side_is_known_to_run(tmp_path, autojump_clock):
    nodes = {1: Node(1, NodeState.ACTIVE, "host2:7000", 1, "host2", 1.0)}
    saved = {"config": CONFIG.encode(), "map": ClusterMap(7, CONFIG.cluster, nodes).encoded}
    etcd, export = FakeEtcd(), Export(CONFIG.cluster, "test", 0, 5, saved)
    await import_metadata(etcd, KEYS, export, 0.0, lambda _: None)
    session = SimpleNamespace(store=etcd, keys=KEYS, config=CONFIG, connect=connect_to_busy_node)
    found = await ask_witnesses(FakeMachine(tmp_path), session)
    assert (found.silent, found.elsewhere) == ((), ((1, ""),))
