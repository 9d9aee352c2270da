"""The commands that remove hosts and erase drives spare what is still in use."""

import fcntl

import pytest
import trio

from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from sheepctl.commands import host_reset
from sheepfs.admin.base.session import Session
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import NodeRecord
from sheephost.drives import host_disks
from sheephost.drives.drive_content import erase
from sheephost.plan import guard
from storaged.store import superblock


def test_a_host_that_returns_during_the_question_is_not_removed(sheepctl, monkeypatch):
    states = [NodeState.DOWN]

    async def cluster_map(_):
        return ClusterMap(1, CLUSTER, {1: Node(1, states[-1], "h1:1", 1, "h1", 1.0)}, {})

    async def ask(*_):
        return {1: "no answer"}

    sheepctl.put(KEYS.map, trio.run(cluster_map, None).encoded)
    sheepctl.put(KEYS.place(1), NodeRecord(1, "u1", 0, "h1").encode())
    monkeypatch.setattr(Session, "cluster_map", cluster_map)
    monkeypatch.setattr(Session, "ask", ask)
    monkeypatch.setattr(guard, "confirm", lambda *_: states.append(NodeState.ACTIVE))
    done = sheepctl("host remove h1")
    assert done.code == 1
    assert "is not dead: node 1 is up" in done.err


def test_the_directory_of_a_running_daemon_is_not_erased(tmp_path):
    (tmp_path / superblock.NAME).touch()
    (tmp_path / "segments").mkdir()
    with (tmp_path / superblock.LOCK).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(TerminalError, match="storage daemon"):
            erase(tmp_path)
    assert (tmp_path / "segments").exists()
    erase(tmp_path)
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("settings", [b"", b"\xff"])
def test_a_reset_does_not_take_missing_settings_for_no_cluster(tmp_path, monkeypatch, settings):
    def refuse(_):
        raise TerminalError("no answer")

    (tmp_path / "sheepfs").write_bytes(settings)
    monkeypatch.setattr(host_disks, "has_drives", lambda: True)
    monkeypatch.setattr(host_reset, "SETTINGS_FILE", tmp_path / "sheepfs")
    monkeypatch.setattr(host_reset, "open_session", refuse)
    assert "only copy" in trio.run(host_reset._plan_for_cluster, []).warnings[0]
