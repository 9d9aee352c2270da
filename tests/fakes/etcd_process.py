"""A real etcd for tests: one member on free loopback ports, its data in a temporary directory."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from sheepctl.quickstart.local_cluster import direct_opener
from sheepfs.identity.credentials import Identity

START_S = 60.0


def free_ports(count: int) -> list[int]:
    """Find TCP ports of 127.0.0.1 that nobody uses now."""
    return [_reserved_port() for _ in range(count)]


def _reserved_port() -> int:
    """Leave a port in TIME_WAIT: for a minute, it goes only to a server that asks for it."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()):
            server.accept()[0].close()
        return int(server.getsockname()[1])


class EtcdProcess:
    """One etcd; `stop` and `start` again keep address and data, `pause` makes it silent.

    `save` keeps its data, `restore` brings them back, as from a copy of the disk.

    Args:
        name: of the member.
        advertised: what others are told to be its address; from it etcd makes its ids.
    """

    def __init__(
        self,
        directory: Path,
        name: str = "one",
        advertised: str = "",
        identity: Path | None = None,
    ) -> None:
        if shutil.which("etcd") is None:
            pytest.skip("etcd is not installed")
        self._directory = directory
        directory.mkdir(exist_ok=True)
        client, peer = free_ports(2)
        self.endpoint = f"127.0.0.1:{client}"
        self._listens = f"http://127.0.0.1:{peer}"
        self._name = name
        self._identity = identity
        self.peer = advertised or self._listens
        self._cluster = f"{name}={self.peer}"
        self._state = "new"
        self.options: list[str] = []
        """Further options of etcd, from its next start on."""
        self._process: subprocess.Popen[bytes] | None = None

    def join(self, others: Iterable[EtcdProcess], state: str = "new") -> None:
        """Make it a member of one cluster with others, at its first start."""
        self._cluster = ",".join(f"{one._name}={one.peer}" for one in (self, *others))
        self._state = state

    def start(self) -> None:
        """Start it and wait until it serves."""
        self.launch()
        self.wait()

    def launch(self) -> None:
        """Start it."""
        url = self._url
        # Fast ticks: etcd makes no lease shorter than 1.5 elections.
        command = (
            f"etcd --name {self._name} --data-dir {self._directory}/data "
            "--logger zap --log-level error "
            f"--listen-client-urls {url} --advertise-client-urls {url} "
            f"--listen-peer-urls {self._listens} --initial-advertise-peer-urls {self.peer} "
            f"--initial-cluster {self._cluster} --initial-cluster-state {self._state} "
            "--heartbeat-interval 50 --election-timeout 500 --unsafe-no-fsync "
            "--strict-reconfig-check=false"
        ).split() + self.options
        if self._identity is not None:
            command += [
                *("--client-cert-auth", "--trusted-ca-file", f"{self._identity}/authority.crt"),
                *("--cert-file", f"{self._identity}/identity.crt"),
                *("--key-file", f"{self._identity}/identity.key"),
            ]
        environment = {k: v for k, v in os.environ.items() if not k.startswith("ETCD_")}
        with (self._directory / "log").open("ab") as output:
            self._process = subprocess.Popen(
                command, env=environment, stdout=output, stderr=output, cwd=self._directory
            )

    @property
    def _url(self) -> str:
        return f"{'https' if self._identity else 'http'}://{self.endpoint}"

    def wait(self) -> None:
        """Wait until it serves."""
        assert self._process is not None
        url = self._url
        opener = direct_opener(Identity(self._identity).client() if self._identity else None)
        deadline = time.monotonic() + START_S
        while True:
            try:
                with opener.open(f"{url}/health", timeout=1) as reply:
                    if b"true" in reply.read():
                        return
            except OSError:
                pass
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.stop()
                log = (self._directory / "log").read_text(errors="replace")
                raise RuntimeError(f"etcd did not start:\n{log[-2000:]}")
            time.sleep(0.02)

    def save(self) -> None:
        """Keep a copy of the data as they are now; it is restarted for it."""
        self.stop()
        shutil.rmtree(self._directory / "saved", ignore_errors=True)
        shutil.copytree(self._directory / "data", self._directory / "saved")
        self.start()

    def restore(self) -> None:
        """Go back to what `save` kept."""
        self.forget()
        shutil.copytree(self._directory / "saved", self._directory / "data")
        self.start()

    def forget(self) -> None:
        """Remove its data; it is stopped for it."""
        self.stop()
        shutil.rmtree(self._directory / "data")

    def pause(self) -> None:
        """Make it silent: connections stay, nothing answers."""
        self._send(signal.SIGSTOP)
        if self._process is not None:
            # Until all of its threads stand still it may answer once more.
            os.waitid(os.P_PID, self._process.pid, os.WSTOPPED)

    def resume(self) -> None:
        """End `pause`."""
        self._send(signal.SIGCONT)

    def stop(self) -> None:
        """End it at once, as a crash would; no error if it is not running."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(timeout=10)
            self._process = None

    def _send(self, number: int) -> None:
        if self._process is None:
            raise RuntimeError("etcd is not running")
        self._process.send_signal(number)
