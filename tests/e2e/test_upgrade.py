"""A cluster goes from a release to this version, and back, under a program that commits (I17)."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from e2e.committing import Machine
from e2e.guest import build_guest, missing_for_guest
from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount, running
from e2e.soak import always_or_at_full_length, in_soak, only_at_full_length, slow
from e2e.stamped_writer import Writer, check, until_fsyncs
from releases import FIRST, LATEST, RELEASES, unpack
from sheepctl.quickstart.processes import wait_for
from sheepfs import __version__
from sheepfs.core.features import UPGRADE

pytestmark = slow

OURS: dict[str, str] = {}
"""Environment of programs of this version."""


@pytest.fixture(scope="module")
def former(request, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Environment of programs of a release, by default the latest."""
    return unpack(getattr(request, "param", LATEST), tmp_path_factory.mktemp("former"))


@pytest.fixture
def mounted(tmp_path: Path, former: dict[str, str]) -> Iterator[Mounted]:
    """A cluster that the former version made."""
    if reason := missing_for_mount():
        pytest.skip(reason)
    cluster = QuickCluster(tmp_path / "data")
    cluster.env = former
    with running(cluster, tmp_path / "mnt") as mounted:
        yield mounted


def replace_node(mounted: Mounted, number: int, version: dict[str, str], node_id: int = 0) -> None:
    """Restart a storage daemon in another version, as soon as that stops nobody."""
    cluster = mounted.cluster
    cluster.sheepctl("node", "ok-to-stop", str(node_id or number), "--wait")
    cluster.nodes[number].stop()
    cluster.nodes[number].env = version
    cluster.start_node(number)
    mounted.wait_healthy()


def refill_node(mounted: Mounted, number: int, former: dict[str, str]) -> None:
    """Take a converted node back as docs/upgrade.md says: its peers fill an empty directory."""
    cluster, node = mounted.cluster, mounted.cluster.nodes[number]
    cluster.sheepctl("node", "ok-to-stop", str(number), "--wait")
    node.stop()
    node.env = former
    cluster.start_node(number, wait=False)
    wait_for(lambda: node.exit_code, 60, "the former daemon to refuse the directory")
    assert "format 8" in node.last_words()
    wait_for(lambda: mounted.state_of(number) == "down", 60, "the node to be missed")
    cluster.sheepctl("node", "remove", str(number))
    shutil.rmtree(cluster.node_directory(number))
    cluster.start_node(number)
    mounted.wait_healthy()


def replace_mount(mounted: Mounted, version: dict[str, str]) -> None:
    """Have a mount's process of another version go on with its open files."""
    mounted.cluster.env = version
    mounted.cluster.replace_mount(mounted.path)


def version_of(mounted, number):
    told = mounted.cluster.sheepctl("node", "info", str(number), "--json").stdout
    return json.loads(told)["status"]["version"]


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
    if soak:
        replace_node(mounted, 3, OURS)
        go_on()
    mounted.cluster.sheepctl("vdi", "snapshot", "vm", "--tag", "ours")
    # And back: whoever regrets it loses nothing.
    for number in (1, 3) if soak else (1,):
        refill_node(mounted, number, former)
        go_on()
    replace_mount(mounted, former)
    go_on()
    refill_node(mounted, 2, former)
    go_on()


@pytest.mark.parametrize("former", always_or_at_full_length([LATEST], ["b71d4b1"]), indirect=True)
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


@in_soak
@pytest.mark.parametrize("former", always_or_at_full_length([LATEST], ["b71d4b1"]), indirect=True)
def test_groups_split_only_after_the_upgrade_and_then_older_programs_are_refused(
    mounted, former, tmp_path
):
    cluster, path = mounted.cluster, mounted.create("vm", "32M")
    writer = Writer(path, tmp_path / "writer", 1, 0)

    def groups():
        return mounted.status()["pools"][0]["groups"]

    before = groups()
    for number in 1, 2, 3:
        replace_node(mounted, number, OURS)
    cluster.sheepctl("cluster", "groups", str(2 * before))
    blocked = "waits for the upgrade of a mount or service at 127.0.0.1"
    wait_for(lambda: blocked in str(mounted.status()["reasons"]), 60, "health to name the mount")
    until_fsyncs(writer, 20)
    assert groups() == before
    replace_mount(mounted, OURS)
    wait_for(lambda: groups() == 2 * before, 60, "the split")
    until_fsyncs(writer, 20)
    (tmp_path / "other").mkdir()
    for program in (
        ["sheepfs.mount", tmp_path / "other", "-f"],
        ["storaged", tmp_path / "node", "--listen", "127.0.0.1:0"],
    ):
        line, environment = [sys.executable, "-m", *program, *cluster.options], os.environ | former
        done = subprocess.run(line, env=environment, cwd=tmp_path, capture_output=True, timeout=120)
        assert done.returncode
        assert UPGRADE in done.stderr.decode()
    written, _ = writer.end()
    assert not writer.errors()
    check(path, written)
    mounted.assert_replicas_agree("vm")


@only_at_full_length
@pytest.mark.parametrize("former", [FIRST], indirect=True)
def test_the_daemons_of_the_first_release_are_replaced(former, tmp_path):
    """Its mount cannot hand over open files, so the mount is ours throughout."""
    if reason := missing_for_mount():
        pytest.skip(reason)
    cluster = QuickCluster(tmp_path / "data")
    with running(cluster, tmp_path / "mnt") as mounted:
        path = mounted.create("vm", "32M")
        writer = Writer(path, tmp_path / "writer", 1, 0)
        for number in 1, 2, 3:
            refill_node(mounted, number, former)
            assert version_of(mounted, 3 + number) == RELEASES[FIRST]
            until_fsyncs(writer, 20)
        for number in 1, 2, 3:
            replace_node(mounted, number, OURS, node_id=3 + number)
            assert version_of(mounted, 3 + number) == __version__
            until_fsyncs(writer, 20)
        written, _ = writer.end()
        assert not writer.errors()
        check(path, written)
        mounted.assert_replicas_agree("vm")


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
