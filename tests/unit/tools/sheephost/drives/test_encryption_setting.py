"""Turning encryption on. test_drive_keys.py has what needs cryptsetup."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from fakes.machine import FakeOperator
from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from fakes.storage_host import give_cluster_key
from sheepfs.admin.base import session
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import NodeRecord
from sheepfs.core.security_records import EncryptionRecord
from sheephost.procedures import init
from sheephost.system import enrollment

HOST = "192.0.2.1"


def etcd_with(server, identity):
    store = FakeEtcd(server)
    store.identity, store.administer = identity, AsyncMock()
    return store


def is_required(server):
    stored = server.keys.get(KEYS.setting(ENCRYPTION.name))
    return bool(stored and EncryptionRecord.decode(stored.value).required)


@pytest.mark.usefixtures("sheepctl")
@pytest.mark.parametrize("encrypts", [True, False])
def test_a_repeated_init_encrypts_if_the_interrupted_one_did(machine, encrypts):
    def run(*, encrypts=False, is_dry_run=False):
        options = init.Options([machine.address], machine.root / "mnt", "test", encrypts=encrypts)
        trio.run(init.init, machine, FakeOperator(is_dry_run=is_dry_run), options)

    machine.open_etcd = lambda _, identity: etcd_with(machine.server, identity)
    # Only a plan that requires encryption asks whether the drive has it.
    machine.install().is_encrypted = Mock(return_value=True)
    machine.answers |= {"usermod": (1, "no power"), "etcdctl": '{"members": []}'}
    run(encrypts=True, is_dry_run=True)
    with pytest.raises(TerminalError, match="no power"):
        run(encrypts=encrypts)
    del machine.answers["usermod"]
    machine.is_encrypted.reset_mock()
    run()
    assert machine.is_encrypted.called == is_required(machine.server) == encrypts
    assert not enrollment.init_encrypts(machine)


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
