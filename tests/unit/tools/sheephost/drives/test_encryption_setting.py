"""Turning encryption on. test_drive_keys.py has what needs cryptsetup."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from sheepctl.commandline.parser import build_parser, parse
from sheepctl.commands import cluster, cluster_setup
from sheepfs.admin.base.session import Session
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import NodeRecord
from sheephost.plan.guard import Plan
from sheephost.plan.steps import Step
from sheephost.system import enrollment, host_plan

HOST = "192.0.2.1"


@pytest.mark.parametrize("flags", [["--encrypt"], []])
def test_a_repeated_init_encrypts_if_the_interrupted_one_did(tmp_path, monkeypatch, flags):
    def init(*more):
        words = ["cluster", "init", HOST, *more]
        trio.run(cluster_setup.cluster_init, parse(build_parser(words), words))

    step = Step("etcd", Mock(side_effect=[TerminalError("no power"), None]))
    setting, plan_drive = AsyncMock(), AsyncMock(return_value=Plan())
    stand_ins = {
        **{name: Mock() for name in ("check_host", "refuse_second_cluster", "TCP")},
        **{name: AsyncMock() for name in ("try_to_seal", "expect_exports", "copy_to_drives")},
        **dict.fromkeys(("open_session", "Etcd"), lambda *_, **__: nullcontext()),
        "own_address": lambda _: HOST,
        "has_identity": lambda: False,
        "_ports": lambda *_: host_plan.DEFAULT_PORTS,
        "steps": lambda *_: [step],
        "plan_drive": plan_drive,
        "make_token": AsyncMock(),
        "ENCRYPTION": setting,
    }
    for name, stand_in in stand_ins.items():
        monkeypatch.setattr(cluster_setup, name, stand_in)
    monkeypatch.setattr(enrollment, "NEW", tmp_path / "authority")

    init("--encrypt", "--dry-run")
    with pytest.raises(TerminalError, match="no power"):
        init(*flags)
    init()
    assert plan_drive.call_args.kwargs["encryption"].is_required == bool(flags)
    assert setting.change.called == bool(flags)
    assert not enrollment.init_encrypts()


def test_encryption_stays_off_while_a_node_has_an_older_release(sheepctl, monkeypatch):
    def start(node, encryption):
        place = NodeRecord(node, "", host=f"host{node}", encryption=encryption)
        sheepctl.put(KEYS.place(node), place.encode())

    monkeypatch.setattr(Session, "reports", AsyncMock(return_value={}))
    monkeypatch.setattr(cluster, "_require_encryption", turn_on := AsyncMock())
    nodes = {n: Node(n, NodeState.DOWN, f"{HOST}:700{n}", n, f"host{n}", 1.0) for n in (1, 2, 3)}
    sheepctl.put(KEYS.map, ClusterMap(1, CLUSTER, nodes).encoded)
    start(1, "none")
    start(2, "")
    start(4, "")  # It was removed.
    before = sheepctl.server.revision
    assert "runs node 2 on host2, node 3, and" in sheepctl.bad(
        1, "cluster security --encrypt --open"
    )
    assert (turn_on.called, sheepctl.server.revision) == (False, before)
    start(2, "none")
    start(3, "none")
    sheepctl.good("cluster security --encrypt")
    assert turn_on.called
