"""Upgrades from each release: rolling from 64228979 on, and with all stopped before (I17)."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from e2e.committing import Machine
from e2e.guest import build_guest, missing_for_guest
from e2e.mounted_cluster import SETTLE_S, Mounted, QuickCluster, missing_for_mount, running
from e2e.soak import gate_cases, in_soak, only_at_full_length, slow
from e2e.stamped_writer import Writer, check, until_fsyncs
from releases import FIRST, LATEST, ROLLING, STOP_ALL, unpack
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.features import UPGRADE

pytestmark = slow

OURS: dict[str, str] = {}
"""Environment of programs of this version."""


@pytest.fixture(scope="module", params=ROLLING)
def former(request, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Environment of programs of a release that may run beside this version."""
    return unpack(request.param, tmp_path_factory.mktemp("former"))


@pytest.fixture
def mounted(tmp_path: Path, former: dict[str, str]) -> Iterator[Mounted]:
    """A cluster that the former version made."""
    if reason := missing_for_mount():
        pytest.skip(reason)
    cluster = QuickCluster(tmp_path / "data")
    cluster.env = former
    with running(cluster, tmp_path / "mnt") as mounted:
        yield mounted


def replace_node(mounted: Mounted, number: int, version: dict[str, str]) -> None:
    """Restart a storage daemon in another version, as soon as that stops nobody."""
    cluster = mounted.cluster
    cluster.sheepctl("node", "ok-to-stop", str(number), "--wait")
    cluster.nodes[number].stop()
    cluster.nodes[number].env = version
    cluster.start_node(number)
    mounted.wait_healthy()


def replace_mount(mounted: Mounted, version: dict[str, str]) -> None:
    """Have a mount's process of another version go on with its open files."""
    mounted.cluster.env = version
    mounted.cluster.replace_mount(mounted.path)


def not_upgraded(mounted):
    told = json.loads(mounted.cluster.sheepctl("cluster", "upgrade", "--json").stdout)
    return [node for nodes in told["left"].values() for node in nodes]


def go_there_and_back(
    mounted: Mounted, former: dict[str, str], soak: bool, go_on: Callable[[], None]
) -> None:
    """Change the version of one program after the other; after each, `go_on` has to return."""
    go_on()
    replace_node(mounted, 1, OURS)
    assert not_upgraded(mounted) == [2, 3]
    go_on()
    replace_mount(mounted, OURS)
    go_on()
    replace_node(mounted, 2, OURS)
    go_on()
    mounted.cluster.sheepctl("vdi", "snapshot", "vm", "--tag", "ours")
    replace_mount(mounted, former)
    go_on()
    # By now this version leads, and raises the map's level under the former mount.
    replace_node(mounted, 3, OURS)
    go_on()
    # And back: whoever regrets it loses nothing.
    for number in (1, 2, 3) if soak else (1,):
        replace_node(mounted, number, former)
        go_on()


@gate_cases(LATEST)
def test_versions_work_side_by_side_and_no_commit_is_lost(
    mounted: Mounted, former: dict[str, str], tmp_path: Path, soak: bool
) -> None:
    path = mounted.create("vm", "32M")
    writer = Writer(path, tmp_path / "writer", 1, 0)
    go_there_and_back(mounted, former, soak, partial(until_fsyncs, writer, 20))
    written, _ = writer.end()
    assert not writer.errors()
    check(path, written)
    mounted.assert_replicas_agree("vm")


def refusal(cluster, version, *program):
    """Run a program that must fail, and return what it says."""
    line, environment = [sys.executable, "-m", *program, *cluster.options], os.environ | version
    done = subprocess.run(line, env=environment, cwd="/", capture_output=True, timeout=120)
    assert done.returncode
    return done.stderr.decode()


@in_soak
@pytest.mark.parametrize("release", STOP_ALL)
def test_an_earlier_release_is_upgraded_only_with_all_stopped(release, tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    cluster = QuickCluster(tmp_path / "data")
    mounted = Mounted(cluster, tmp_path / "mnt")
    earlier = unpack(release, tmp_path / "earlier")
    # The mount of the first release lacks flags that the tests give.
    earlier_mount = unpack("b71d4b1", tmp_path / "mount") if release == FIRST else earlier
    (tmp_path / "other").mkdir()
    mount = "sheepfs.mount", tmp_path / "other", "-f"
    daemon = "storaged", "--listen", "127.0.0.1:0"
    try:
        cluster.env = earlier
        cluster.start()
        cluster.env = earlier_mount
        cluster.mount(mounted.path)
        (path := mounted.path / "vm.raw").touch()
        os.truncate(path, 32 << 20)
        writer = Writer(path, tmp_path / "writer", 1, 0)
        until_fsyncs(writer, 20)
        written, _ = writer.end()
        cluster.unmount(mounted.path)

        cluster.nodes[1].stop()
        superblock = cluster.node_directory(1) / "sheepfs.json"
        before, cause = superblock.read_bytes(), "older than release 0.3 (node 2, node 3). Stop all"
        assert cause in refusal(cluster, OURS, *daemon, superblock.parent)
        assert superblock.read_bytes() == before
        assert cause in refusal(cluster, OURS, *mount)
        assert cause in cluster.sheepctl("cluster", "upgrade", check=False).stderr

        for node in cluster.nodes.values():
            node.stop()
            node.env = OURS
        cluster.env = OURS
        mounted.start()
        check(path, written)
        mounted.assert_replicas_agree("vm")
        assert not not_upgraded(mounted)
        assert UPGRADE in refusal(cluster, earlier_mount, *mount)
        assert UPGRADE in refusal(cluster, earlier, *daemon, tmp_path / "node")
    finally:
        cluster.destroy()


@only_at_full_length
def test_a_guest_that_commits_notices_no_upgrade(
    mounted: Mounted, former: dict[str, str], tmp_path: Path, soak: bool
) -> None:
    if reason := missing_for_guest():
        pytest.skip(reason)
    machine = Machine(build_guest(tmp_path / "guest"), mounted.create("vm", "256M"), tmp_path)

    def go_on() -> None:
        assert not machine.wait_commits(2)

    try:
        machine.boot()
        go_there_and_back(mounted, former, soak, go_on)
        machine.kill()
        machine.boot()
    finally:
        machine.kill()


class ThreeHosts(QuickCluster):
    """Nodes 1 and 2 are in one zone, 3 and 4 in the next, and so on."""

    def _describe(self):
        super()._describe()
        for number, node in self.nodes.items():
            node.argv.append(f"--zone=host{(number + 1) // 2}")


@in_soak
def test_copies_that_0_4_has_put_on_one_host_are_spread_again(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    cluster = ThreeHosts(tmp_path / "data", node_count=6)
    cluster.env = unpack("cfac6648", tmp_path / "former")
    with running(cluster, tmp_path / "mnt") as mounted:

        def is_doubled():
            status = mounted.status()
            is_whole = all(pool["whole"] == pool["groups"] for pool in status["pools"])
            return is_whole and "losing zone host1 or host2" in " ".join(status["reasons"])

        path = mounted.create("vm", "32M")
        writer = Writer(path, tmp_path / "writer", 1, 0)
        cluster.sheepctl("cluster", "recovery", "--out-after=1s")
        for number in (5, 6):
            cluster.nodes[number].stop()
        wait_for(is_doubled, SETTLE_S, "the other hosts to get second copies")
        until_fsyncs(writer, 20)
        written, _ = writer.end()
        cluster.sheepctl("cluster", "recovery", "--out-after=10m")

        mounted.stop()
        cluster.env = OURS
        mounted.start()
        wait_for(lambda: mounted.status()["verdict"] == "ok", SETTLE_S, "the copies to be spread")
        for host in ("1", "2"), ("3", "4"), ("5", "6"):
            cluster.sheepctl("node", "ok-to-stop", *host, "--wait")
        check(path, written)
        mounted.assert_replicas_agree("vm")
