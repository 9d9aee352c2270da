"""A whole cluster on one machine: etcd, storage daemons and mounts as separate processes.

`tools/quickstart` and the end-to-end tests are built on it. All state is below one directory;
opening that directory again finds the running processes and the data.
"""

from __future__ import annotations

import ctypes
import fcntl
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPException
from pathlib import Path
from typing import Any, NoReturn
from urllib.error import HTTPError

from sheepctl.quickstart.processes import SLOWDOWN, ManagedProcess, StartError, wait_for
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import ETCD_PEER, Identity
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY
from sheepfs.identity.roles import Role
from sheepfs.runtime import durable, mountinfo

START_S = 120.0
"""For a program to be ready, on a busy machine too. One that exits is reported at once."""
FIRST_PORTS = range(12370, 12470)
"""Tried first: they are outside the kernel's ephemeral port range."""


EBS_PORT = 8773
"""Where `sheepfs-ebs` serves by default, and clients look for it."""
CONSOLE_PORT = 8780
"""Where `sheepfs-console` serves by default."""


def is_mounted(path: Path) -> bool:
    """Return whether something is mounted at `path`, without touching it (it might hang)."""
    return mountinfo.at(Path(path)) is not None


_MNT_FORCE, _MNT_DETACH = 1, 2


def unmount_lazily(path: Path) -> None:
    """Detach a mount even if its server hangs; programs with open files get ENOTCONN."""
    if os.geteuid() == 0:
        # No subprocess: the child would close the files that this process has open in the mount,
        # and block waiting for the server.
        ctypes.CDLL(None).umount2(os.fsencode(path), _MNT_FORCE | _MNT_DETACH)
    else:
        subprocess.run(["fusermount3", "-uz", str(path)], capture_output=True, check=False)


class _ErrorReplyCloser(urllib.request.HTTPDefaultErrorHandler):
    """Closes an error reply, whose socket urllib leaves open for as long as the error lives."""

    def http_error_default(self, req: Any, fp: Any, code: int, msg: str, hdrs: Any) -> NoReturn:
        error = HTTPError(req.full_url, code, msg, hdrs, fp)
        error.close()
        raise error


def direct_opener(context: ssl.SSLContext | None = None) -> urllib.request.OpenerDirector:
    """Return an opener that ignores `http_proxy`: a proxy cannot reach this host's loopback."""
    secure = urllib.request.HTTPSHandler(context=context)
    return urllib.request.build_opener(urllib.request.ProxyHandler({}), secure, _ErrorReplyCloser)


def _as_etcd_reports(argument: str) -> str:
    """Go's JSON reads the bytes as UTF-8 in any locale, and replaces each one that is invalid."""
    text = os.fsencode(argument).decode(errors="surrogateescape")
    return re.sub(r"[\udc80-\udcff]", "\ufffd", text)


class LocalCluster:
    """Args are only needed the first time; `DIR/cluster.json` remembers the ports.

    Attributes:
        etcd, nodes, mounts, ebs, console, scheduler, alerts: the processes; nodes count from 1.
        monitors: directory of the QMP sockets through which `ebs` changes the disks of VMs.
        node_options: extra options for every storage daemon.
        secure: its programs use certificates; clients without one are refused.
        has_zones: each daemon is a zone of its own, as if on another host.
    """

    def __init__(
        self,
        directory: Path,
        node_count: int = 3,
        cluster: str = "default",
        secure: bool = False,
        has_zones: bool = False,
    ) -> None:
        self.directory = directory.resolve()
        self.run = self.directory / "run"
        self.node_count = node_count
        self.cluster = cluster
        self.secure = secure
        self.has_zones = has_zones
        self.env: dict[str, str] = {}
        self.node_options: list[str] = []
        self._taken: set[int] = set()
        self._reserved: dict[int, int] = {}
        """Port -> descriptor of the socket that reserves it."""
        self.ports: dict[str, int] = {}
        self.mounts: dict[Path, ManagedProcess] = {}
        self.ebs = ManagedProcess("ebs", self.run, [])
        self.console = ManagedProcess("console", self.run, [])
        self.scheduler = ManagedProcess("scheduler", self.run, [])
        self.alerts = ManagedProcess("alerts", self.run, [])
        self.monitors = self.directory / "qmp"
        self._restore()
        self._describe()

    # Ports and the state file -------------------------------------------------------------

    @property
    def _state_file(self) -> Path:
        return self.directory / "cluster.json"

    def _restore(self) -> None:
        try:
            state: dict[str, Any] = json.loads(self._state_file.read_text())
        except FileNotFoundError:
            return
        except (OSError, ValueError) as error:
            raise StartError(f"cannot read {self._state_file}: {error}") from error
        self.ports = {str(name): int(port) for name, port in state["ports"].items()}
        self.node_count = int(state["node_count"])
        self.secure = bool(state.get("secure"))
        self.has_zones |= bool(state.get("has_zones"))
        for path in state["mounts"]:
            self._add_mount(Path(path))

    def _save(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        state = {
            "ports": self.ports,
            "node_count": self.node_count,
            "secure": self.secure,
            "has_zones": self.has_zones,
            "mounts": [str(path) for path in self.mounts],
        }
        replacement = self._state_file.with_suffix(".new")
        replacement.write_text(json.dumps(state, indent=1))
        durable.replace(replacement, self._state_file)

    def _free_port(self, preferred: int | None) -> int:
        for port in [*([preferred] if preferred else []), *FIRST_PORTS, *[0] * 20]:
            if port in self._taken or not self._reserve(port):
                continue
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind(("127.0.0.1", port))
                except OSError:
                    continue
                found = int(probe.getsockname()[1])
            self._taken.add(found)
            return found
        raise StartError("no free TCP port on 127.0.0.1")

    def _reserve(self, port: int) -> bool:
        """Reserve a port against other clusters, even while nothing listens on it.

        The reservation lasts until the cluster stops: a restarted daemon needs its port back.
        """
        if not port or port in self._reserved:
            return True
        with socket.socket(socket.AF_UNIX) as token:
            try:
                # An abstract name has the scope of a port: all users of a network namespace.
                token.bind(f"\0sheepfs-port-{port}")
            except OSError:
                return False
            self._reserved[port] = token.detach()
        return True

    def _release_ports(self) -> None:
        for fd in self._reserved.values():
            os.close(fd)
        self._reserved.clear()

    def _choose_ports(self) -> None:
        """Keep the ports of running processes; find free ones for the rest."""
        processes = {"etcd": self.etcd, "etcd-peer": self.etcd}
        for number, node in self.nodes.items():
            processes |= {f"node{number}": node, f"node{number}-metrics": node}
        processes |= {f"{mount.name}-metrics": mount for mount in self.mounts.values()}
        for service in (self.ebs, self.console):
            if service.name in self.ports:
                processes[service.name] = service
        kept = {
            name
            for name, process in processes.items()
            if process.pid is not None and name in self.ports
        }
        self._taken = {self.ports[name] for name in kept}
        for name in processes:
            if name not in kept:
                self.ports[name] = self._free_port(self.ports.get(name))
        self._save()
        self._describe()

    def _describe(self) -> None:
        """Make the process descriptions from the ports."""
        scheme = "https" if self.secure else "http"
        client, peer = (f"{scheme}://{self.address(name)}" for name in ("etcd", "etcd-peer"))
        self.etcd = ManagedProcess(
            "etcd",
            self.run,
            [
                *self.enter("etcd"),
                *("etcd", "--name=local", f"--data-dir={self.directory / 'etcd'}"),
                *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
                *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
                *(f"--initial-cluster=local={peer}", "--auto-compaction-retention=1"),
                "--snapshot-count=1000",  # As on a real host. The default keeps more in memory.
                "--logger=zap",
                *(self._etcd_certificates() if self.secure else ()),
            ],
        )
        self.nodes = {
            number: ManagedProcess(
                f"node{number}",
                self.run,
                [
                    *self.enter(f"node{number}"),
                    *(sys.executable, "-m", "storaged.__main__", str(self.node_directory(number))),
                    *("--listen", self.address(f"node{number}"), *self.options),
                    *("--metrics", f"127.0.0.1:{self.ports.get(f'node{number}-metrics')}"),
                    *([f"--zone=zone{number}"] if self.has_zones else ()),
                    *self.node_options,
                ],
                self.env,
            )
            for number in range(1, self.node_count + 1)
        }

    @property
    def identity(self) -> Path:
        """Directory of the certificate that all programs share, once it exists."""
        return self.directory / "identity"

    @property
    def mount_identity(self) -> Path:
        """Directory of the mounts' less privileged certificate, if they have one."""
        return self.directory / "mount-identity"

    def _etcd_certificates(self) -> Iterator[str]:
        for kind in ("", "peer-"):
            yield f"--{kind}client-cert-auth"
            yield f"--{kind}trusted-ca-file={self.identity / AUTHORITY}"
            yield f"--{kind}cert-file={self.identity / CERTIFICATE}"
            yield f"--{kind}key-file={self.identity / KEY}"
        yield f"--peer-cert-allowed-hostname={ETCD_PEER}"

    def make_identity(self) -> None:
        """Create the certificate; programs started from now on use it."""
        authority = Authority.create(self.cluster)
        authority.save(self.directory / "authority")
        hosts = [self.address("etcd").partition(":")[0]]
        authority.issue(new_id(Role.NODE), "this host", self.identity, addresses=hosts)
        self._describe()

    # What others need to know ---------------------------------------------------------------

    def address(self, name: str) -> str:
        """host:port at which a process listens."""
        return f"127.0.0.1:{self.ports.get(name)}"

    def enter(self, name: str) -> list[str]:
        """Return the command prefix that runs a process in its environment."""
        return []

    @property
    def etcd_address(self) -> str:
        """host:port for SHEEPFS_ETCD."""
        return f"{'https://' if self.secure else ''}{self.address('etcd')}"

    @property
    def options(self) -> list[str]:
        """Options that every program of sheepfs takes to find this cluster."""
        return self.options_as(self.identity)

    def options_as(self, identity: Path) -> list[str]:
        """Return `options` for another certificate, if that exists."""
        where = ["--etcd", self.etcd_address, "--cluster", self.cluster]
        return [*where, "--identity", str(identity)] if identity.exists() else where

    def node_directory(self, number: int) -> Path:
        """Data directory of a storage daemon."""
        return self.directory / f"node{number}"

    def sheepctl(
        self, *arguments: str, check: bool = True, timeout_s: float = 60
    ) -> subprocess.CompletedProcess[str]:
        """Run `sheepctl` on this cluster; its output is captured."""
        done = self._run_sheepctl(arguments, timeout_s * SLOWDOWN)
        if check and done.returncode != 0:
            raise StartError(f"sheepctl {' '.join(arguments)}: {done.stderr.strip()}")
        return done

    def _run_sheepctl(
        self, arguments: Sequence[str], timeout_s: float
    ) -> subprocess.CompletedProcess[str]:
        line = self._sheepctl(*arguments)
        return subprocess.run(line, capture_output=True, text=True, timeout=timeout_s, check=False)

    def start_sheepctl(self, *arguments: str) -> subprocess.Popen[str]:
        """Start `sheepctl` on this cluster; the caller reads its output and ends it."""
        return subprocess.Popen(self._sheepctl(*arguments), stdout=subprocess.PIPE, text=True)

    def _sheepctl(self, *arguments: str) -> list[str]:
        program = (sys.executable, "-m", "sheepctl")
        return [*self.enter("sheepctl"), *program, *self.options, *arguments]

    @contextmanager
    def lock(self, *, wait: bool = False) -> Iterator[None]:
        """Lock the directory against a second quickstart."""
        self.directory.mkdir(parents=True, exist_ok=True)
        with (self.directory / "lock").open("w") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            except OSError as error:
                raise StartError(f"another quickstart is at work in {self.directory}") from error
            yield

    # Start -----------------------------------------------------------------------------------

    def start(self) -> None:
        """Start etcd and every storage daemon that is not running; wait until all are ready."""
        if self.secure and not self.identity.exists():
            self.make_identity()
        self._choose_ports()
        self.start_etcd()
        for number in self.nodes:
            # The first start is sequential: node ids are assigned in order of joining.
            self.start_node(number, wait=not self.node_directory(number).exists())
        for number in self.nodes:
            self.wait_node(number)
        if self.secure:
            self._keep_authority()

    def _keep_authority(self) -> None:
        """Hand the authority to the cluster, and restrict etcd access by role."""
        authority = self.directory / "authority"
        if authority.exists():
            self.sheepctl("identity", "adopt", str(authority))
            self.sheepctl("cluster", "security", "--limit-etcd")
            shutil.rmtree(authority)
        if not self.mount_identity.exists():
            to = ("--to", str(self.mount_identity))
            self.sheepctl("identity", "issue", "mount", "mounts of this host", *to)

    def start_etcd(self) -> None:
        """Start etcd, unless it runs, and wait until it answers."""
        if self.etcd.pid is None:
            (self.directory / "etcd").mkdir(mode=0o700, parents=True, exist_ok=True)
            self.etcd.start()
        self.etcd.wait_ready(self.is_etcd_healthy, START_S)

    def is_etcd_healthy(self) -> bool:
        """Return whether this cluster's etcd answers: another program may have taken its port."""
        try:
            context = Identity(self.identity).client() if self.secure else None
            url = f"{'https' if self.secure else 'http'}://{self.address('etcd')}"
            opener = direct_opener(context)
            with opener.open(f"{url}/debug/vars", timeout=1) as reply:
                ours = _as_etcd_reports(f"--data-dir={self.directory / 'etcd'}")
                if ours not in json.load(reply)["cmdline"]:
                    return False
            with opener.open(f"{url}/health", timeout=1) as reply:
                return b"true" in reply.read()
        except (OSError, HTTPException, ValueError, KeyError, TypeError):
            return False

    def start_node(self, number: int, wait: bool = True) -> None:
        """Start a storage daemon, unless it runs."""
        node = self.nodes[number]
        if node.pid is None:
            node.start()
        if wait:
            self.wait_node(number)

    def wait_node(self, number: int) -> None:
        """Wait until the daemon accepts connections (it listens once it has joined)."""
        self.nodes[number].wait_ready(lambda: self.is_listening(f"node{number}"), START_S)

    def is_listening(self, name: str) -> bool:
        """Return whether a process accepts connections."""
        with socket.socket() as probe:
            probe.settimeout(1)
            return probe.connect_ex(("127.0.0.1", self.ports[name])) == 0

    def _add_mount(self, path: Path) -> ManagedProcess:
        name = "mount" if not self.mounts else f"mount{len(self.mounts) + 1}"
        self.mounts[path] = process = ManagedProcess(name, self.run, [])
        return process

    def mount(self, path: Path) -> None:
        """Mount the cluster at `path` if needed, or resume a mount whose process exited."""
        path = path.resolve() if not is_mounted(path) else path
        process = self.mounts.get(path) or self._add_mount(path)
        metrics = f"{process.name}-metrics"
        if process.pid is None:
            if metrics not in self.ports:
                self.ports[metrics] = self._free_port(None)
            if not is_mounted(path):
                path.mkdir(parents=True, exist_ok=True)
            self._save()
            self.start_mount(path)
        process.wait_ready(lambda: is_mounted(path), START_S)

    def start_mount(self, path: Path) -> None:
        """Start a mount's process; it takes over from a running one."""
        process = self.mounts[path]
        process.argv = [
            *self.enter(process.name),
            *(sys.executable, "-m", "sheepfs.mount.__main__", str(path), "-f", "--replace"),
            *self.options_as(self.mount_identity if self.secure else self.identity),
            *("--metrics", f"127.0.0.1:{self.ports[f'{process.name}-metrics']}"),
            *os.environ.get("SHEEPFS_MOUNT_OPTIONS", "").split(),
        ]
        process.env = self.env
        process.start()

    def serve_ebs(self, mount: Path | None) -> None:
        """Start the Amazon EBS API, for a mount if there is one, unless it is running."""
        self.monitors.mkdir(parents=True, exist_ok=True)
        where = str(mount or "--without-mount")
        self._serve(self.ebs, EBS_PORT, where, "--qmp-sockets", str(self.monitors))

    def serve_console(self) -> None:
        """Start the web console, unless it is running."""
        self._serve(self.console, CONSOLE_PORT)

    def start_scheduler_and_alerts(self) -> None:
        """Start the services that run schedules and send alerts, unless they are running."""
        for service, area in ((self.scheduler, "schedule"), (self.alerts, "alert")):
            if service.pid is None:
                service.argv, service.env = self._sheepctl(area, "serve"), self.env
                service.start()

    def _serve(self, service: ManagedProcess, preferred_port: int, *arguments: str) -> None:
        name = service.name
        if service.pid is None:
            if name not in self.ports:
                self.ports[name] = self._free_port(preferred_port)
                self._save()
            service.argv = [
                *self.enter(name),
                *(sys.executable, "-m", name, *arguments, *self.options),
                *("--listen", self.address(name)),
            ]
            service.env = self.env
            service.start()
        service.wait_ready(lambda: self.is_listening(name), START_S)

    # Stop ------------------------------------------------------------------------------------

    def unmount(self, path: Path) -> None:
        """Stop a mount even if files are open; by force after 15 s."""
        self.mounts[path].stop(how=signal.SIGQUIT)
        if is_mounted(path):
            unmount_lazily(path)
        wait_for(lambda: not is_mounted(path), 5, f"{path} to be unmounted")

    def stop(self, spared: Container[str] = ()) -> None:
        """Stop all but the named processes: mounts (they flush), daemons, etcd. Data stays."""

        def end(*processes: ManagedProcess) -> None:
            ending = [process for process in processes if process.name not in spared]
            for process in ending:
                process.signal(signal.SIGTERM)
            for process in ending:
                process.wait_stopped()

        end(*self._services)
        for path, mount in self.mounts.items():
            if mount.name not in spared:
                self.unmount(path)
        end(*self.nodes.values())
        end(self.etcd)
        self._release_ports()

    def destroy(self) -> None:
        """Kill everything, unmount and remove the data: for tests."""
        for service in self._services:
            service.kill()
        for path, process in self.mounts.items():
            process.kill()
            if is_mounted(path):
                unmount_lazily(path)
        for process in self.processes():
            process.kill()
        self._release_ports()
        shutil.rmtree(self.directory, ignore_errors=True)

    @property
    def _services(self) -> tuple[ManagedProcess, ...]:
        return self.ebs, self.scheduler, self.alerts, self.console

    def processes(self) -> list[ManagedProcess]:
        """All processes of the cluster, in start order."""
        services = [one for one in self._services if one.pid_file.exists()]
        return [self.etcd, *self.nodes.values(), *self.mounts.values(), *services]

    def running(self) -> list[str]:
        """Names of the running processes."""
        return [process.name for process in self.processes() if process.pid is not None]
