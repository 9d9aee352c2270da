"""What `sheepctl quickstart` signals, with idle programs in place of a cluster's."""

import signal
from contextlib import suppress
from types import SimpleNamespace

import pytest

from sheepctl.commands import quickstart
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import ManagedProcess, StartError
from sheepfs.core.errors import TerminalError


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """All but node3 run."""
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    cluster = LocalCluster(tmp_path / "data")
    for process in cluster.processes():
        process.argv = ["sleep", "infinity"]
        if process.name != "node3":
            process.start()
    yield cluster
    cluster.destroy()


def test_a_refused_start_stops_nothing(cluster):
    with cluster.lock(), pytest.raises(StartError, match="another quickstart"):
        quickstart.run(cluster, None, True, False, False)
    assert cluster.running() == ["etcd", "node1", "node2"]


@pytest.mark.parametrize("failure", [StartError, OSError, KeyboardInterrupt])
def test_a_failed_start_stops_only_what_it_started(cluster, monkeypatch, failure):
    def start():
        cluster.nodes[3].start()
        raise failure

    monkeypatch.setattr(cluster, "start", start)
    with suppress(StartError, OSError):
        quickstart.run(cluster, None, True, False, False)
    assert cluster.nodes[3].exit_code == -signal.SIGTERM
    assert cluster.running() == ["etcd", "node1", "node2"]


def test_a_start_fails_if_a_node_has_ended_meanwhile(cluster, monkeypatch):
    monkeypatch.setattr(cluster, "start", lambda: None)
    monkeypatch.setattr(cluster, "sheepctl", lambda *_: SimpleNamespace(stdout="[]"))
    with pytest.raises(StartError, match="node3 ended while starting"):
        quickstart.start(cluster, None, False, False)


def test_a_stop_signals_each_process_once(cluster, monkeypatch):
    told, send = [], ManagedProcess.signal
    monkeypatch.setattr(ManagedProcess, "signal", lambda p, n: (told.append(p.name), send(p, n)))
    cluster.stop()
    assert told == ["ebs", "scheduler", "alerts", "console", "node1", "node2", "node3", "etcd"]
    assert not cluster.running()


def test_a_mount_of_others_is_not_taken_for_its_own(cluster, monkeypatch, tmp_path):
    monkeypatch.setattr(quickstart, "FUSE_DEVICE", "/dev/null")
    monkeypatch.setattr(quickstart, "is_mounted", lambda path: path == tmp_path / "mnt")
    with pytest.raises(StartError, match="something else is mounted"):
        quickstart._mount_point(cluster, str(tmp_path / "mnt"))


def test_a_missing_package_is_named_with_the_option_that_needs_it(machine, monkeypatch):
    monkeypatch.setattr(quickstart, "find_spec", lambda module: module != "jinja2")
    with pytest.raises(TerminalError, match=r"--console needs .*\(jinja2\).*install.* 'jinja2>="):
        quickstart._check_installed(machine, ebs=False, console=True, mounts=False)


def test_who_starts_it_with_sudo_is_told_that_all_is_roots(tmp_path, monkeypatch):
    cluster = LocalCluster(tmp_path)
    cluster.ports["node1-metrics"] = 1
    monkeypatch.setattr(quickstart.os, "geteuid", lambda: 0)
    monkeypatch.delenv("SUDO_UID", raising=False)
    assert "sudo -s" not in quickstart.next_steps(cluster, None, detached=False)
    monkeypatch.setenv("SUDO_UID", "1000")
    assert "sudo -s" in quickstart.next_steps(cluster, None, detached=False)


def test_an_etcd_that_is_too_old_is_named(machine):
    machine.answers["etcd --version"] = "etcd Version: 3.10.0\nGit SHA: 1"
    quickstart._check_installed(machine, ebs=False, console=False, mounts=False)
    machine.answers["etcd --version"] = "etcd Version: 3.3.15\nGit SHA: 1"
    with pytest.raises(TerminalError, match=r"etcd 3\.3\.15 is too old"):
        quickstart._check_installed(machine, ebs=False, console=False, mounts=False)
