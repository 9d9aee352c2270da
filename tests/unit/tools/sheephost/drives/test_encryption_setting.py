"""Turning encryption on. test_drive_keys.py has what needs cryptsetup."""

from unittest.mock import AsyncMock

from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from fakes.storage_host import give_cluster_key
from sheepfs.admin.base import session
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.records import NodeRecord
from sheepfs.core.security_records import EncryptionRecord

HOST = "192.0.2.1"


def etcd_with(server, identity):
    store = FakeEtcd(server)
    store.identity, store.administer = identity, AsyncMock()
    return store


def is_required(server):
    stored = server.keys.get(KEYS.setting(ENCRYPTION.name))
    return bool(stored and EncryptionRecord.decode(stored.value).required)


def test_encryption_stays_off_while_a_node_has_an_older_release(sheepctl, tmp_path, monkeypatch):
    def start(node, encryption):
        place = NodeRecord(node, "", host=f"host{node}", encryption=encryption)
        sheepctl.put(KEYS.place(node), place.encode())

    monkeypatch.setattr(Session, "reports", AsyncMock(return_value={}))
    monkeypatch.setattr(session, "Etcd", lambda _: etcd_with(sheepctl.server, tmp_path))
    give_cluster_key(sheepctl.server, tmp_path)
    nodes = {n: Node(n, NodeState.DOWN, f"{HOST}:700{n}", n, f"host{n}", 1.0) for n in (1, 2, 3)}
    sheepctl.put(KEYS.map, ClusterMap(1, CLUSTER, nodes).encoded)
    start(1, "none")
    start(2, "")
    start(4, "")  # It was removed.
    before = sheepctl.server.revision
    assert "runs node 2 on host2, node 3, and" in sheepctl.bad(
        1, "cluster security --encrypt --open"
    )
    assert (is_required(sheepctl.server), sheepctl.server.revision) == (False, before)
    start(2, "none")
    start(3, "none")
    sheepctl.good("cluster security --encrypt")
    assert is_required(sheepctl.server)
