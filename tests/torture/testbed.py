"""The cluster under test, run by a process of its own.

A child inherits its parent's open files, and closing a disk at exec flushes it. That would hide
lost writes, and hang while a mount is away. So the process that has disks open starts no program:
it calls the methods of `Testbed` through a `Remote`.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

from e2e import pack_files
from e2e.mounted_cluster import FEW_GROUPS, Mounted, run
from e2e.partition import HostsCluster
from e2e.power import LosableDisk
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.local_cluster import is_mounted
from sheepctl.quickstart.processes import ManagedProcess, StartError
from sheepfs.core.errors import HeldElsewhereError
from sheepfs.core.keys import Keys
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY
from torture.disk_model import Violation

NODES = ("node1", "node2", "node3")
MOUNTS = ("mount", "mount2")
ETCD = "etcd"

T = TypeVar("T")


class _Cluster(HostsCluster):
    def _describe(self) -> None:
        super()._describe()
        for node in self.nodes.values():
            node.argv = [*node.argv, f"--zone={node.name}"]

    def start_node(self, number: int, wait: bool = True) -> None:
        """Always wait: ids follow the order of joining, and node1 must be node 1 in the logs."""
        super().start_node(number)


class Testbed:
    """etcd, three nodes and two mounts, each on a host of its own and known by the names above."""

    make_cluster = _Cluster

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._directory = directory
        self._cleanup = cleanup
        self._cluster = self.make_cluster(directory / "cluster")
        self._cluster.run = directory / "logs"
        self._mounted = Mounted(self._cluster, directory / MOUNTS[0])
        self._disks: dict[str, LosableDisk] = {}
        self._took_s: dict[Sequence[str], float] = {}

    def use_certificates(self) -> None:
        """Encrypt all traffic between the hosts. Call it before `build`."""
        self._cluster.secure = True

    def build(self, filesystem: str, light: bool, groups: int = 0) -> None:
        """Make the nodes' disks, and start everything."""
        cluster = self._cluster
        cluster.node_options = [f"--pgs={groups}"] if groups else [FEW_GROUPS] * light
        cluster.directory.mkdir(parents=True)
        for number, name in enumerate(NODES, 1):
            path = self._directory / name
            self._disks[name] = disk = LosableDisk(path.with_suffix(".img"), path, filesystem, "4G")
            self._cleanup.callback(_remove, disk)
            (path / "data").mkdir()
            cluster.node_directory(number).symlink_to(path / "data")
        self._cleanup.callback(cluster.destroy)
        cluster.start()
        self.start(*MOUNTS)
        # Nodes fail far more often here than the cluster would put up with.
        cluster.sheepctl("node", "patience", "--longest", "0")

    def sheepctl(self, *arguments: str) -> str:
        """Return the output of a command that must succeed."""
        done = self._cluster.sheepctl(*arguments, check=False, timeout_s=120)
        if done.returncode:
            raise Violation(f"sheepctl {' '.join(arguments)} failed: {done.stdout}{done.stderr}")
        return done.stdout

    def try_sheepctl(self, *arguments: str) -> str:
        """Return a command's error, if any. Unlike the other methods, this one is thread-safe."""
        try:
            done = self._cluster._run_sheepctl(arguments, 120)
        except subprocess.TimeoutExpired as error:
            raise Violation(f"sheepctl {' '.join(arguments)} hangs") from error
        return f"exit code {done.returncode}: {done.stderr.strip()}" if done.returncode else ""

    def sheepctl_when_free(self, *arguments: str) -> str:
        """Return the JSON of a command that must succeed once its closed disk is released."""
        deadline = time.monotonic() + DEADLINE_S
        while True:
            began = time.monotonic()
            try:
                output = self.sheepctl(*arguments, "--json")
            except Violation as error:
                if f'"code": "{HeldElsewhereError.code}"' not in str(error) or began > deadline:
                    raise
            else:
                self._took_s[arguments[:2]] = time.monotonic() - began
                return output

    def kill_sheepctl(self, share: float, *arguments: str) -> bool:
        """Kill a command after a share of the time that it last took; False if it ended first."""
        with suppress(subprocess.TimeoutExpired):
            self._cluster._run_sheepctl(arguments, share * self._took_s.get(arguments[:2], 0.3))
            return False
        return True

    def has_requests(self) -> bool:
        """Return whether etcd has a request to the holder of a disk."""
        cluster = self._cluster
        etcdctl = [*cluster.enter("sheepctl"), "etcdctl", f"--endpoints={cluster.etcd_address}"]
        if cluster.secure:
            files = {"cacert": AUTHORITY, "cert": CERTIFICATE, "key": KEY}
            etcdctl += [f"--{option}={cluster.identity / name}" for option, name in files.items()]
        query = ["get", "--prefix", "--keys-only", Keys(cluster.cluster).requests]
        patience = [f"--{step}-timeout={DEADLINE_S}s" for step in ("dial", "command")]
        return bool(subprocess.check_output([*etcdctl, *patience, *query]).strip())

    def is_healthy(self) -> bool:
        """Return whether all groups have all their copies. Every process must be running."""
        for process in self._cluster.processes():
            if process.pid is None:
                raise Violation(f"{process.name} ended by itself{process.last_words()}")
        with suppress(StartError):
            self._mounted.wait_healthy(0)
            return True
        return False

    def packing_status(self) -> dict[int, dict[str, Any]]:
        """Return that part of STATUS by the process id of each daemon that answers."""
        found = {}
        for number, node in self._cluster.nodes.items():
            done = self._cluster.sheepctl("node", "info", str(number), "--json", check=False)
            status = json.loads(done.stdout or "{}").get("status") or {}
            if node.pid and "packing" in status:
                found[node.pid] = status["packing"]
        return found

    def incomplete_packs(self) -> list[str]:
        """Describe the named packs that lack an intact shard."""
        return pack_files.incomplete_packs([disk.path / "data" for disk in self._disks.values()])

    def unnamed_packs(self) -> list[str]:
        """Describe the stored packs that nothing names."""
        return pack_files.unnamed_packs([disk.path / "data" for disk in self._disks.values()])

    def _process(self, name: str) -> ManagedProcess:
        return next(process for process in self._cluster.processes() if process.name == name)

    def start(self, *names: str) -> None:
        """Start processes, without waiting for nodes."""
        for name in names:
            if name in MOUNTS:
                self._cluster.mount(self._directory / name)
            elif name == ETCD:
                self._cluster.start_etcd()
            else:
                self._process(name).start()

    def send(self, number: signal.Signals, *names: str) -> None:
        """Send a signal to processes."""
        for name in names:
            self._process(name).signal(number)

    def stop(self, *names: str) -> None:
        """Stop processes cleanly."""
        self.send(signal.SIGTERM, *names)
        for name in names:
            if not self._process(name).stop(60):
                raise Violation(f"{name} did not stop within 60 s")

    def kill(self, *names: str) -> None:
        """Kill processes so that none of them sees another die. A mount's files stay open."""
        self.send(signal.SIGSTOP, *names)
        for name in names:
            self._process(name).kill()

    def replace_mount(self, name: str) -> None:
        """Have a new process take over a mount, as an upgrade does."""
        self._cluster.replace_mount(self._directory / name)

    def cut_power(self, *names: str) -> None:
        """Switch hosts off: nodes lose what is not durable, and mounts their open files."""
        disks = [self._disks[name] for name in names if name in NODES]
        self.send(signal.SIGSTOP, *names)
        for disk in disks:
            disk.cut()
        self.kill(*names)
        for name in set(names).intersection(MOUNTS):
            self._cluster.kill_mount(self._directory / name)
        for disk in disks:
            disk.unmount()
            disk.mount()

    def copy_directory(self, node: str) -> None:
        """Copy the data directory of a node that is not running."""
        root = self._disks[node].path
        run("cp", "-a", root / "data", root / "copy")

    def restore_directory(self, node: str) -> None:
        """Put that copy in the directory's place, durably."""
        disk = self._disks[node]
        shutil.rmtree(disk.path / "data")
        (disk.path / "copy").rename(disk.path / "data")
        disk.unmount()
        disk.mount()

    def network(self, how: str, *names: str) -> None:
        """Call a method of `partition.Hosts` with the hosts of these processes."""
        getattr(self._cluster.hosts, how)(*map(self._cluster.host, names))


def _remove(disk: LosableDisk) -> None:
    if is_mounted(disk.path):
        disk.unmount()


class Remote:
    """`remote(Testbed.kill, "node1")` calls that method in the testbed's process."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    def __call__(self, method: Callable[..., T], *arguments: Any) -> T:
        self._pipe.send((method, arguments))
        result: T | Exception = self._pipe.recv()
        if isinstance(result, Exception):
            raise result
        return result


@contextmanager
def remote_testbed(
    directory: Path, callers: int, kind: type[Testbed] = Testbed
) -> Iterator[list[Remote]]:
    """Yield a `Remote` for each calling thread; only the first may change the cluster.

    The cluster is removed at the end, also if this process is killed. Logs and disk images stay.
    """
    context = multiprocessing.get_context("spawn")
    ours, theirs = zip(*(context.Pipe() for _ in range(callers)), strict=True)
    process = context.Process(target=_run_testbed, args=(kind, directory, theirs))
    process.start()
    for pipe in theirs:
        pipe.close()
    try:
        yield [Remote(pipe) for pipe in ours]
    finally:
        with suppress(OSError):
            ours[0].send(None)
        process.join()


def _run_testbed(kind: type[Testbed], directory: Path, pipes: Sequence[Connection]) -> None:
    os.setsid()  # Ctrl-C must not interrupt it between two steps of a mount.
    # As under systemd, a mount waits for nodes that are still starting after a power cut.
    os.environ["SHEEPFS_MOUNT_OPTIONS"] = f"--wait 600 {os.getenv('SHEEPFS_MOUNT_OPTIONS', '')}"
    with ExitStack() as cleanup:
        testbed = kind(directory, cleanup)
        for pipe in pipes[1:]:
            threading.Thread(target=_serve, args=(testbed, pipe), daemon=True).start()
        _serve(testbed, pipes[0])


def _serve(testbed: Testbed, pipe: Connection) -> None:
    with suppress(EOFError, ConnectionError):
        while call := pipe.recv():
            method, arguments = call
            try:
                result = method(testbed, *arguments)
            except Violation as error:
                result = error
            except Exception as error:
                # Never an OSError, which the caller would take for a disk's.
                result = StartError(f"{method.__name__}: {type(error).__name__}: {error}")
            pipe.send(result)
