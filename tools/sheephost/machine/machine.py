"""`Machine`: a host, as far as it is more than plain files.

Always holds: the rest of sheephost reaches a host only through the machine that it is given. So a
test that passes a machine of its own cannot change the real host.
"""

from __future__ import annotations

import errno
import os
import pwd
import shutil
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING

import trio

from sheepfs.admin.base import client, session
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Session, Where
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.identity.roles import Role
from sheepfs.metadata import etcd_probe
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.store import Endpoint
from sheepfs.mount import keeper, mountpoint, openers
from sheepfs.net.transport import TCP
from sheepfs.runtime import mountinfo
from sheephost.machine.files import explaining, sync
from sheephost.machine.paths import Paths
from storaged.membership import drive_report

if TYPE_CHECKING:
    from sheepfs.identity.cluster_key import ClusterKey
    from sheepfs.identity.credentials import Identity

Done = subprocess.CompletedProcess[str]
Process = subprocess.Popen[bytes]
PROBE_S = 3.0
_ANY_PORT = 2379


class Machine(Paths):
    """The host on which this process runs.

    Attributes:
        cluster_keys: by id, the keys with which any step may open this host's drives.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        super().__init__(root)
        self.cluster_keys: dict[str, ClusterKey] = {}

    # Its name, users and clock.

    def name(self) -> str:
        """Return the host's name."""
        return socket.gethostname()

    def is_root(self) -> bool:
        """Return whether this process may change the host."""
        return os.geteuid() == 0

    def require_root(self) -> None:
        """Raise UsageError unless this process may change the host."""
        if not self.is_root():
            raise UsageError("this changes the host: run it as root")

    def has_user(self, name: str) -> bool:
        """Return whether a user exists."""
        try:
            pwd.getpwnam(name)
        except KeyError:
            return False
        return True

    def set_owner(self, path: Path, user: str, group: str) -> None:
        """Give a file to a user and a group. Raises OSError."""
        shutil.chown(path, user, group)

    def clock(self) -> float:
        """Return monotonic seconds, for code that blocks. Async code asks trio."""
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        """Block for a time of `clock`."""
        time.sleep(seconds)

    # Programs, which include those for units, file systems and LUKS.

    def missing_programs(self, *names: str) -> list[str]:
        """Return those of these programs that are not installed."""
        return [name for name in names if shutil.which(name) is None]

    def is_installing(self) -> bool:
        """Return whether apt or dpkg runs, so that a program might find half of its files."""
        try:
            with self.apt_lock.open("rb") as lock:
                os.lockf(lock.fileno(), os.F_TEST, 0)
        except FileNotFoundError:
            return False
        except (BlockingIOError, PermissionError):
            return True
        return False

    def execute(self, line: Sequence[str], environment: Mapping[str, str] = {}) -> Done:
        """Run a program to its end, with some more variables. Raises OSError."""
        return subprocess.run(
            line, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
            env={**os.environ, **environment},
        )  # fmt: skip

    async def execute_async(self, line: Sequence[str]) -> Done:
        """Like `execute`, but it captures only the errors. Cancellation ends the program."""
        done = await trio.run_process(line, capture_stderr=True, check=False)
        return Done(line, done.returncode, "", done.stderr.decode(errors="replace"))

    def execute_apart(self, line: Sequence[str], given: bytes, patience_s: float) -> Done:
        """Run a program that Ctrl-C must not reach, with some input.

        Raises OSError; TimeoutError if it hangs.
        """
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            line, stdin=pipe, stdout=pipe, stderr=pipe, env={**os.environ, "LC_ALL": "C"},
            start_new_session=True,
        )  # fmt: skip
        try:
            said = process.communicate(given, patience_s)
        except subprocess.TimeoutExpired:
            process.kill()  # It is not waited for, because a process on a hung drive never ends.
            raise TimeoutError from None
        printed, complaint = (each.decode(errors="replace") for each in said)
        return Done(line, process.returncode, printed, complaint)

    def launch(
        self, line: Sequence[str], directory: Path, environment: Mapping[str, str], log: IO[bytes]
    ) -> Process:
        """Start a program that gets no other variables than these and PATH. Raises OSError."""
        variables = {"PATH": os.environ.get("PATH", os.defpath), **environment}
        return subprocess.Popen(line, cwd=directory, env=variables, stdout=log, stderr=log)

    def run(self, *command: str | Path, **environment: str) -> str:
        """Run a program and return what it prints. Raises TerminalError: it fails or is missing."""
        line = list(map(str, command))
        with explaining(f"cannot run {line[0]}"):
            done = self.execute(line, environment)
        if done.returncode:
            lines = (done.stderr.strip() or done.stdout.strip()).splitlines()
            reason = lines[-1] if lines else "no reason given"
            raise TerminalError(f"{' '.join(line)} failed: {reason}")
        if line[:2] in (["systemctl", "enable"], ["systemctl", "disable"]):
            # These only make or remove links, which the next boot needs.
            sync(*self.local_units.glob("*.wants"), self.local_units)
        return done.stdout

    # Block devices and mounts.

    def is_device(self, path: Path) -> bool:
        """Return whether a path is a block device."""
        return path.is_block_device()

    def device_number(self, device: Path) -> int:
        """Return the number of a block device. Raises OSError."""
        return device.stat().st_rdev

    def is_busy(self, device: Path) -> bool:
        """Return whether the kernel uses a device or a partition of it. Source: open(2), O_EXCL."""
        try:
            os.close(os.open(device, os.O_RDONLY | os.O_EXCL))
        except OSError as error:
            return error.errno == errno.EBUSY
        return False

    def identify_drive(self, path: Path) -> dict[str, str]:
        """Return what is known of the `model` and `serial` below a device or a directory."""
        return drive_report.identify_drive(path)

    def is_encrypted(self, path: Path) -> bool:
        """Return whether all that is written to a directory or a device passes through dm-crypt."""
        return drive_report.is_encrypted(path)

    def mounts(self) -> list[mountinfo.Mount]:
        """Return all mounts in the kernel's order. This touches no drive."""
        return mountinfo.read()

    def mounted_device(self, path: Path) -> int | None:
        """Return the number of the device whose file system begins at a path; else None."""
        return path.stat().st_dev if os.path.ismount(path) else None

    def disk_mounts(self) -> dict[str, str]:
        """Return the FUSE connection of each mount of sheepfs, by its path."""
        return mountpoint.connections()

    def server_of(self, connection: str) -> int:
        """Return the process that serves one of those connections; 0 if none is known."""
        with keeper.journal_of(connection) as journal:
            return 0 if journal is None else keeper.server(journal)

    def describe_openers(self, mount: str) -> str:
        """Describe the programs that have disks open in a mount; empty if there are none."""
        return openers.describe(mount)

    # The network.

    def address_towards(self, host: str) -> str:
        """Return the address from which this host talks to another one. Raises TerminalError."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            with explaining(f"there is no route to {host}"):
                sock.connect((host, _ANY_PORT))  # It sends nothing.
            return str(sock.getsockname()[0])

    def listens(self, host: str, port: int) -> bool:
        """Return whether a host accepts connections at a port."""
        try:
            socket.create_connection((host, port), timeout=2).close()
        except OSError:
            return False
        return True

    async def probe_port(self, address: tuple[str, int]) -> bool | None:
        """Return whether a program listens there; None if the host is off or cut off."""
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        with trio.move_on_after(PROBE_S), suppress(OSError), trio.socket.socket(family) as probe:
            try:
                await probe.connect(address)
            except ConnectionRefusedError:
                return False
            return True
        return None

    def is_port_free(self, port: int) -> bool:
        """Return whether a program could listen at a port of this host."""
        try:
            socket.create_server(("", port)).close()
        except OSError:
            return False
        return True

    def free_local_port(self) -> int:
        """Return a port on the loopback address that nobody uses."""
        with socket.socket() as sock:
            sock.bind(("127.0.0.1", 0))
            return int(sock.getsockname()[1])

    # The way to its cluster.

    @property
    def identity(self) -> Identity | None:
        """With which it connects; None if it uses no certificate."""
        return TCP.identity

    @property
    def role(self) -> Role | None:
        """That of its certificate, if it uses one."""
        return self.identity.me.role if self.identity else None

    def use_identity(self, directory: Path) -> None:
        """Use the identity in a directory for all later connections. Raises UsageError."""
        TCP.use_identity(directory)

    def open_etcd(self, endpoints: str, identity: Path) -> Etcd:
        """Return a client of etcd that uses another identity than the current one."""
        return Etcd(endpoints, identity=identity)

    def open_store(self, where: Where) -> AbstractAsyncContextManager[tuple[Etcd, Keys]]:
        """Connect to etcd, which need not have the cluster yet."""
        return session.open_store(where)

    def open_session(self, where: Where) -> AbstractAsyncContextManager[Session]:
        """Connect to a cluster's etcd. Raises SheepError."""
        return session.open_session(where)

    def open_client(self, where: Where) -> AbstractAsyncContextManager[Client]:
        """Like `open_session`, for operations that may need the data path too."""
        return client.open_client(where)

    async def probe_etcd(self, asked: Sequence[Endpoint], keys: Keys) -> list[etcd_probe.State]:
        """Return the state of each of these members of etcd."""
        identity = self.identity.directory if self.identity else None
        return await trio.to_thread.run_sync(
            etcd_probe.probe, asked, identity, keys, abandon_on_cancel=True
        )
