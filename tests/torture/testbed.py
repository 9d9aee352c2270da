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
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

from e2e import pack_files
from e2e.mounted_cluster import FEW_GROUPS, Mounted, run
from e2e.power import LosableDisk
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.local_cluster import is_mounted
from sheepctl.quickstart.processes import ManagedProcess, StartError, wait_for
from sheepfs.core.clustermap import endpoint
from sheepfs.core.errors import HeldElsewhereError
from sheepfs.core.keys import Keys
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY
from torture.cluster import LayoutCluster
from torture.disk_model import Violation
from torture.layout import SEPARATE, Layout

MOUNT_S = 120.0
XFS_EXTRA_MIB = 140
"""XFS needs a drive of 300 MiB, and takes much of that for its log."""

T = TypeVar("T")


class Testbed:
    """The hosts of a layout. Its methods take the layout's names of processes and hosts."""

    make_cluster = LayoutCluster

    def __init__(self, directory: Path, cleanup: ExitStack, layout: Layout = SEPARATE) -> None:
        self._directory = directory
        self._cleanup = cleanup
        self._layout = layout
        self._hosts = {host.name: host for host in layout.hosts}
        self._cluster = self.make_cluster(directory / "cluster", layout)
        self._cluster.run = directory / "logs"
        self._mounted = Mounted(self._cluster, directory / layout.mounts[0])
        self._filesystem = ""
        self._disks: dict[str, LosableDisk] = {}
        self._took_s: dict[Sequence[str], float] = {}

    def use_certificates(self) -> None:
        """Encrypt all traffic between the hosts. Call it before `build`."""
        self._cluster.secure = True

    def set_variables(self, variables: dict[str, str]) -> None:
        """Add to the environment of nodes and mounts. Call it before `build`."""
        self._cluster.env.update(variables)

    def build(self, filesystem: str, light: bool, groups: int = 0) -> None:
        """Make the drives, and start everything."""
        cluster, layout = self._cluster, self._layout
        cluster.node_options = [f"--pgs={groups}"] if groups else [FEW_GROUPS] * light
        cluster.directory.mkdir(parents=True)
        self._filesystem = filesystem
        self._cleanup.callback(self._remove_drives)
        for name in layout.drives:
            self._make_drive(name)
            (cluster.directory / name).symlink_to(self._directory / name / "data")
        self._cleanup.callback(cluster.destroy)
        cluster.start()
        if layout.is_site:
            cluster.sheepctl("cluster", "copies", str(layout.copies))
            cluster.sheepctl("cluster", "recovery", "--peer-wait=8s")
        for name in layout.mounts:
            cluster.mount(self._directory / name)
        # Nodes fail far more often here than the cluster would put up with.
        cluster.sheepctl("node", "patience", "--longest", "0")

    def _make_drive(self, name: str) -> None:
        path, kind = self._directory / name, self._filesystem
        size_mib = self._layout.drives[name] + XFS_EXTRA_MIB * (kind == "xfs")
        # A small ext4 would get blocks of 1 KiB.
        options = ("-T", "default") if kind == "ext4" else ()
        image = path.with_suffix(".img")
        self._disks[name] = LosableDisk(image, path, kind, f"{size_mib}M", options)
        (path / "data").mkdir(mode=0o700)

    def _remove_drives(self) -> None:
        with ExitStack() as stack:
            for disk in self._disks.values():
                if is_mounted(disk.path):
                    stack.callback(disk.unmount)

    def address(self, name: str) -> str:
        """Return where a process listens."""
        return self._cluster.address(name)

    def node_at(self, address: str) -> str:
        """Return the daemon that has this address in the cluster map."""
        return next(node for node in self._layout.nodes if self.address(node) == endpoint(address))

    def status(self) -> str:
        """Return what `cluster status` prints, however bad it is."""
        done = self._cluster.sheepctl("cluster", "status", check=False, timeout_s=120)
        return done.stdout + done.stderr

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

    def is_given_up(self, host: str) -> bool:
        """Return whether the leader has stopped waiting for all nodes of a host."""
        nodes = self._mounted.status().get("nodes", [])
        for leader in (node["node"] for node in nodes if node["leader"]):
            done = self._cluster.sheepctl("node", "info", str(leader), "--json", check=False)
            status = json.loads(done.stdout or "{}").get("status") or {}
            left_s = status.get("given_up_in_s", {})
            return all(left_s.get(str(n["node"])) == 0 for n in nodes if n["zone"] == host)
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
        return pack_files.incomplete_packs(self._node_directories())

    def unnamed_packs(self) -> list[str]:
        """Describe the stored packs that nothing names."""
        return pack_files.unnamed_packs(self._node_directories())

    def _node_directories(self) -> list[Path]:
        return [self._disks[node].path / "data" for node in self._layout.nodes]

    def _process(self, name: str) -> ManagedProcess:
        return next(process for process in self._cluster.processes() if process.name == name)

    def start(self, *names: str) -> None:
        """Start processes, and wait only for the mounts."""
        mounts = [self._directory / name for name in names if name in self._layout.mounts]
        for name in names:
            if name not in self._layout.mounts:
                self._process(name).start()
        for path in mounts:
            self._cluster.start_mount(path)
        try:
            for path in mounts:
                self._cluster.mounts[path].wait_ready(partial(is_mounted, path), MOUNT_S)
        except StartError as error:
            raise Violation(f"{error}\n{self.status()}") from error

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

    def kill_running(self, name: str) -> None:
        """Kill a process in the middle of a system call, which `kill` would let it finish."""
        self._process(name).kill()

    def replace_mount(self, name: str) -> None:
        """Have a new process take over a mount, as an upgrade does."""
        self._cluster.replace_mount(self._directory / name)

    def cut_power(self, *names: str) -> None:
        """End processes: their drives lose what is not durable, and mounts their open files."""
        disks = [self._disks[name] for name in names if name in self._disks]
        self.send(signal.SIGSTOP, *names)
        for disk in disks:
            disk.cut()
        self.kill(*names)
        for name in set(names).intersection(self._layout.mounts):
            self._cluster.kill_mount(self._directory / name)
        for disk in disks:
            disk.unmount()
            disk.mount()

    def switch_off(self, *hosts: str) -> None:
        """Cut the power of hosts. They fall silent, and do not even close their connections."""
        names = [name for host in hosts for name in self._hosts[host].processes]
        self.send(signal.SIGSTOP, *names)
        for host in hosts:
            self._cluster.hosts.isolate(host)
        self.cut_power(*names)

    def shut_down(self, name: str) -> None:
        """Stop a host's processes in the order of their units, and switch it off."""
        host = self._hosts[name]
        if host.mount:
            self._cluster.unmount(self._directory / host.mount)
        self.stop(*host.nodes)
        if host.etcd:
            self.stop(host.etcd)
        for disk in filter(None, map(self._disks.get, host.processes)):
            disk.unmount()
            disk.mount()
        self._cluster.hosts.isolate(name)

    def boot(self, *hosts: str) -> None:
        """Start hosts that are off, and wait for their mounts."""
        self._cluster.hosts.heal(*hosts)
        self.start(*(name for host in hosts for name in self._hosts[host].processes))

    def break_drive(self, node: str) -> None:
        """Fail all requests to a node's drive from now on."""
        self._disks[node].cut()

    def hang_drive(self, node: str) -> None:
        """Let all requests to a node's drive wait. Its data is evicted, so that reads need it."""
        disk = self._disks[node]
        for segment in (disk.path / "data/segments").iterdir():
            with segment.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self._cleanup.callback(disk.resume)  # Otherwise a failed run could not end its processes.
        disk.hang()

    def resume_drive(self, node: str) -> None:
        """Have a hung drive answer again."""
        self._disks[node].resume()

    def swap_drive(self, node: str, former_id: int) -> None:
        """Start a new node on an empty drive and remove the former, as `drive replace` does."""
        self.kill(node)
        disk = self._disks[node]
        disk.unmount()
        disk.path.rmdir()
        disk.path.with_suffix(".img").unlink()
        self._make_drive(node)
        self._cluster.start_node(self._layout.nodes.index(node) + 1)

        def is_down() -> bool:
            return self._mounted.state_of(former_id) == "down"

        wait_for(is_down, DEADLINE_S, f"node {former_id} to be voted out")
        self.sheepctl("node", "remove", str(former_id))

    def copy_directory(self, node: str) -> None:
        """Copy the data directory of a node that is not running. Its drive may have no room."""
        run("cp", "-a", self._disks[node].path / "data", self._directory / "copy")

    def restore_directory(self, node: str) -> None:
        """Put that copy in the directory's place, durably."""
        disk = self._disks[node]
        shutil.rmtree(disk.path / "data")
        run("mv", self._directory / "copy", disk.path / "data")
        disk.unmount()
        disk.mount()

    def network(self, how: str, *arguments: Any) -> None:
        """Call a method of `partition.Hosts`."""
        getattr(self._cluster.hosts, how)(*arguments)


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
    directory: Path, callers: int, kind: type[Testbed], layout: Layout
) -> Iterator[list[Remote]]:
    """Yield a `Remote` for each calling thread; only the first may change the cluster.

    The cluster is removed at the end, also if this process is killed. Logs and disk images stay.
    """
    context = multiprocessing.get_context("spawn")
    ours, theirs = zip(*(context.Pipe() for _ in range(callers)), strict=True)
    process = context.Process(target=_run_testbed, args=(kind, directory, layout, theirs))
    process.start()
    for pipe in theirs:
        pipe.close()
    try:
        yield [Remote(pipe) for pipe in ours]
    finally:
        with suppress(OSError):
            ours[0].send(None)
        process.join()


def _run_testbed(
    kind: type[Testbed], directory: Path, layout: Layout, pipes: Sequence[Connection]
) -> None:
    os.setsid()  # Ctrl-C must not interrupt it between two steps of a mount.
    # As under systemd, a mount waits for nodes that are still starting after a power cut.
    os.environ["SHEEPFS_MOUNT_OPTIONS"] = f"--wait 600 {os.getenv('SHEEPFS_MOUNT_OPTIONS', '')}"
    with ExitStack() as cleanup:
        testbed = kind(directory, cleanup, layout)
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
