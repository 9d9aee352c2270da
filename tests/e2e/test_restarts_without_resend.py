"""A mount is upgraded, killed and downgraded under programs, on a kernel that resends nothing."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from torture import random_file

from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount, running
from e2e.soak import in_soak
from e2e.stamped_writer import Writer, check
from fakes.old_kernel import without_resend
from releases import LATEST, unpack
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

PATIENCE_S = 180.0
OURS: dict[str, str] = {}


@pytest.fixture
def former(tmp_path: Path) -> dict[str, str]:
    return unpack(LATEST, tmp_path / "former")


@pytest.fixture
def mounted(tmp_path: Path, former: dict[str, str]) -> Iterator[Mounted]:
    """A cluster and a mount of the former version."""
    if reason := missing_for_mount():
        pytest.skip(reason)
    cluster = QuickCluster(tmp_path / "data")
    cluster.env = without_resend(tmp_path / "site", former)
    with running(cluster, tmp_path / "mnt") as mounted:
        yield mounted


def test_no_program_hangs_or_loses_a_write(
    mounted: Mounted, former: dict[str, str], tmp_path: Path, soak: bool
) -> None:
    cluster, mount = mounted.cluster, mounted.cluster.mounts[mounted.path]
    path, said = mounted.create("vm", "32M"), tmp_path / "oracle"
    argv = random_file.command_line(mounted.create("random", "1M"), 1)
    writer = Writer(path, tmp_path / "writer", 1, 0)
    with said.open("wb") as log:
        user = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=log)

    def logged(text: str) -> int:
        return mount.log.read_text().count(text)

    def go_on() -> None:
        fsyncs, size = writer.fsyncs(), said.stat().st_size
        wait_for(lambda: writer.fsyncs() > fsyncs + 3, PATIENCE_S, "the writer to go on")
        wait_for(lambda: said.stat().st_size > size, PATIENCE_S, "the oracle to go on")

    def start(version: dict[str, str]) -> None:
        cluster.env, before = without_resend(tmp_path / "site", version), logged("is mounted at")
        cluster.start_mount(mounted.path)
        wait_for(lambda: logged("is mounted at") > before, PATIENCE_S, "the next process")
        go_on()

    def leave_in_a_stall() -> None:
        before = logged("is stalled")
        for node in cluster.nodes.values():
            node.signal(signal.SIGSTOP)
        try:
            wait_for(lambda: logged("is stalled") > before, PATIENCE_S, "a stall")
            mount.signal(signal.SIGUSR1)
            wait_for(lambda: mount.pid is None, PATIENCE_S, "the process to leave")
        finally:
            for node in cluster.nodes.values():
                node.signal(signal.SIGCONT)

    try:
        go_on()
        for version in (OURS, former, OURS):
            start(version)
        for _ in range(30 if soak else 3):
            mount.kill()
            start(OURS)
        leave_in_a_stall()
        start(OURS)
        user.communicate(timeout=PATIENCE_S)
    finally:
        user.kill()
        written, _ = writer.end()
    assert user.returncode == 0
    assert not writer.errors()
    check(path, written)
