"""What the end-to-end tests do with a cluster."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from e2e import forked
from e2e.soak import SOAK
from sheepctl.quickstart.local_cluster import LocalCluster, unmount_lazily
from sheepctl.quickstart.processes import StartError, process_start, wait_for

SETTLE_S = 120.0
POLL_S = 0.4
"""Between equal commands: without it, a test that waits takes half a processor."""
FEW_GROUPS = "--pgs=32"
"""Outside soaks: each group costs a few rounds at every change of the map, however empty it is."""


class QuickCluster(LocalCluster):
    """A local cluster that can be asked all the time: its `sheepctl` commands are forked.

    Attributes:
        admin_network: the network namespace in which they run; None: this one.
    """

    admin_network: Path | None = None
    _last_command: tuple[Sequence[str], float] = ((), 0.0)

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.node_options = [] if SOAK else [FEW_GROUPS]

    def _run_sheepctl(
        self, arguments: Sequence[str], timeout_s: float
    ) -> subprocess.CompletedProcess[str]:
        former, ended = self._last_command
        if arguments == former:
            time.sleep(max(0.0, ended + POLL_S - time.monotonic()))
        done = forked.sheepctl([*self.options, *arguments], timeout_s, self.admin_network)
        self._last_command = arguments, time.monotonic()
        return done

    def stop(self) -> None:
        """Keep the ports until `destroy`, or another test could take them before a restart."""
        reserved, self._reserved = self._reserved, {}
        try:
            super().stop()
        finally:
            self._reserved = reserved

    def replace_mount(self, path: Path) -> None:
        """Have another process go on with a mount and all open files, as an upgrade does."""
        process = self.mounts[path]
        former = process.pid
        self.start_mount(path)
        wait_for(
            lambda: former is None or process_start(former) is None, 30, f"{process.name} to leave"
        )

    def revive_mount(self, path: Path) -> None:
        """Kill a mount's process, and have another go on with all open files."""
        self.mounts[path].kill()
        self.mount(path)

    def kill_mount(self, path: Path) -> None:
        """End a mount as if its host had died: nobody goes on with it."""
        self.mounts[path].kill()
        unmount_lazily(path)


class Mounted:
    """A local cluster and its mount."""

    def __init__(self, cluster: QuickCluster, mount: Path) -> None:
        self.cluster = cluster
        self.path = mount

    def start(self) -> None:
        """Start what does not run, mount, and wait until every node is a full member."""
        self.cluster.start()
        self.cluster.mount(self.path)
        self.wait_healthy()

    def stop(self) -> None:
        """Stop everything in order."""
        self.cluster.stop()

    def status(self) -> dict[str, Any]:
        """Return `sheepctl cluster status --json`."""
        done = self.cluster.sheepctl("cluster", "status", "--json", check=False)
        content: dict[str, Any] = json.loads(done.stdout) if done.stdout else {}
        return content

    def state_of(self, number: int) -> str:
        """Return a node's state in the map, as `sheepctl node list` shows it."""
        return {n["node"]: str(n["state"]) for n in self.status()["nodes"]}[number]

    def wait_healthy(self, deadline_s: float = SETTLE_S) -> None:
        """Wait until all three nodes are active and no group is degraded or catching up."""

        status: dict[str, Any] = {}

        def healthy() -> bool:
            nonlocal status
            status = self.status()
            nodes = status.get("nodes", [])
            pools = status.get("pools", [])
            return (
                len(nodes) == self.cluster.node_count
                and all(node["state"] == "active" and node["answers"] for node in nodes)
                and all(p["whole"] == p["groups"] and not p["joining"] for p in pools)
            )

        try:
            wait_for(healthy, deadline_s, "the cluster to be healthy")
        except StartError as error:
            raise StartError(f"{error}: {json.dumps(status)[:3000]}") from error

    def create(self, name: str, size: str, copies: int = 3) -> Path:
        """Make a VDI and give its file in the mount."""
        self.cluster.sheepctl("vdi", "create", name, size, "--copies", str(copies))
        path = self.path / f"{name}.raw"
        wait_for(path.exists, 30, f"{path} to appear")
        return path

    def holder(self, name: str) -> str | None:
        """Return who holds a VDI."""
        done = self.cluster.sheepctl("vdi", "info", name, "--json")
        holder: str | None = json.loads(done.stdout)["held_by"]
        return holder

    def assert_replicas_agree(self, name: str) -> dict[str, Any]:
        """Let `sheepctl vdi check` read every replica; give its report."""
        self.wait_healthy()
        done = self.cluster.sheepctl(
            "vdi", "check", name, "--deep", "--json", check=False, timeout_s=300
        )
        assert done.returncode == 0, done.stdout + done.stderr
        report: dict[str, Any] = json.loads(done.stdout)
        return report


@contextmanager
def running(cluster: QuickCluster, mount: Path) -> Iterator[Mounted]:
    """Start and mount a cluster for the block; destroy it afterwards, also if it fails to start."""
    mounted = Mounted(cluster, mount)
    try:
        mounted.start()
        yield mounted
    finally:
        cluster.destroy()


def run(*argv: str | Path, timeout_s: float = 60, check: bool = True) -> str:
    """Run a program and give what it prints; a failure shows all of it."""
    done = subprocess.run(
        [str(word) for word in argv],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    assert done.returncode == 0 or not check, f"{argv}: exit {done.returncode}\n{done.stdout}"
    return done.stdout


def seconds(action: Callable[[], object]) -> float:
    """Return how long an action takes."""
    start = time.monotonic()
    action()
    return time.monotonic() - start


def missing_for_mount() -> str:
    """Say why no mount can be made here; empty when it can."""
    if shutil.which("etcd") is None:
        return "etcd is not installed"
    if not os.access("/dev/fuse", os.R_OK | os.W_OK):
        return "/dev/fuse cannot be opened"
    if os.geteuid() != 0 and shutil.which("fusermount3") is None:
        return "fusermount3 is not installed"
    return ""
