"""A host in a directory, for the tests of sheephost. It runs no program and opens no socket."""

import subprocess
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from fakes.memory_etcd import FakeEtcd, FakeServer
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Session
from sheepfs.core.errors import UnreachableError
from sheepfs.core.keys import Keys
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.etcd_probe import State
from sheephost.machine.machine import Machine
from sheephost.plan.steps import Stage

ETCD_UNIT = "User=etcd\nEnvironmentFile=-{settings}\nEnvironment=ETCD_DATA_DIR={data}\n"
UNITS = (
    *("sheepfs-storaged@.service", "sheepfs-mount@.service"),
    *("sheepfs-upkeep.timer", "sheepfs-export.timer"),
)


class FakeMachine(Machine):
    """A test sets its attributes, or overrides a method, to describe a host.

    Attributes:
        commands: each line that it was asked to run.
        answers: the start of a line -> what it prints; or a function of the line's words, which
            returns that, or `(exit code, output)`. The longest start wins. Any other line prints
            nothing and succeeds, except that no unit is active.
        missing: the programs that are not installed.
        devices: the plain files that count as block devices.
        mount_table: of `mountinfo.Mount`.
        openers: the path of a mount of sheepfs -> the programs that have disks open there.
        listeners: the pairs of a host and a port at which a program listens.
        etcd_states: by host; all others work.
    """

    def __init__(self, root, server=None, *, name="host1", address="10.0.0.1"):
        super().__init__(Path(root))
        self.server = server or FakeServer()
        self.host_name, self.address, self.has_root = name, address, True
        self.commands, self.answers = [], {"systemctl is-active": lambda _: (3, "")}
        self.missing, self.users, self.owners = set(), set(), {}
        self.devices, self.busy, self.mount_table, self.openers = [], set(), [], {}
        self.listeners, self.etcd_states = set(), {}
        self.now, self._identity = 0.0, None

    def install(self):
        """Give it the files of a Debian with systemd, etcd and the packages of sheepfs."""
        for directory in self.runtime_units, self.local_units, self.settings_dir:
            directory.mkdir(parents=True, exist_ok=True)
        for unit in UNITS:
            self.write(self.unit_dirs[1] / unit, "")
        unit = ETCD_UNIT.format(settings=self.etcd_settings, data=self.etcd_data)
        self.write(self.unit_dirs[1] / "etcd.service", unit)
        return self

    def write(self, path, text="x"):
        """Write a file, which may be named relative to the root."""
        path = self.root / path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def add_device(self, name, size_bytes=64 << 20, content=b""):
        self.devices.append(device := self.write(self.dev / name, ""))
        with device.open("wb") as file:
            file.write(content)
            file.truncate(size_bytes)
        return device

    def name(self):
        return self.host_name

    def is_root(self):
        return self.has_root

    def has_user(self, name):
        return name in self.users

    def set_owner(self, path, user, group):
        self.owners[path] = user, group

    def clock(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def missing_programs(self, *names):
        return [name for name in names if name in self.missing]

    def is_installing(self):
        return False

    def execute(self, line, environment=None):
        self.commands.append(text := " ".join(line))
        start = max(filter(text.startswith, self.answers), key=len, default=None)
        answer = self.answers.get(start, "")
        answer = answer(line) if callable(answer) else answer
        code, said = answer if isinstance(answer, tuple) else (0, answer or "")
        return subprocess.CompletedProcess(line, code, "" if code else said, said if code else "")

    async def execute_async(self, line):
        return self.execute(line)

    def execute_apart(self, line, given, patience_s):
        return self.execute(line)

    def launch(self, line, directory, environment, log):
        raise FileNotFoundError(2, "this machine starts no program")

    def is_device(self, path):
        return path.resolve() in self.devices

    def device_number(self, device):
        return device.stat().st_ino

    def is_busy(self, device):
        return device in self.busy

    def identify_drive(self, path):
        return {}

    def is_encrypted(self, path):
        return False

    def mounts(self):
        return list(self.mount_table)

    def mounted_device(self, path):
        return {mount.path: mount.device for mount in self.mounts()}.get(path)

    def disk_mounts(self):
        return {path: str(number) for number, path in enumerate(self.openers)}

    def server_of(self, connection):
        return 0

    def describe_openers(self, mount):
        return self.openers.get(mount, "")

    def address_towards(self, host):
        return self.address

    def listens(self, host, port):
        return (host, port) in self.listeners

    async def probe_port(self, address):
        return self.listens(*address)

    def is_port_free(self, port):
        return not self.listens(self.address, port)

    def free_local_port(self):
        return 40000

    @property
    def identity(self):
        return self._identity

    @identity.setter
    def identity(self, identity):
        self._identity = identity

    def use_identity(self, directory):
        from sheepfs.identity.credentials import Identity  # It takes long to import.

        self._identity = Identity(directory)

    def open_etcd(self, endpoints, identity):
        return FakeEtcd(self.server)

    @asynccontextmanager
    async def open_store(self, where):
        async with self.open_etcd(where.etcd, self.identity and self.identity.directory) as store:
            store.trust((keys := Keys(where.cluster)).fencing)
            yield store, keys

    @asynccontextmanager
    async def open_session(self, where):
        async with self.open_store(where) as (store, keys):
            catalog = Catalog(store, keys)
            yield self.session_over(catalog, await catalog.config())

    def session_over(self, catalog, config):
        """Override it for nodes that answer."""
        return replace(Session.over(catalog, config), connect=_no_node)

    @asynccontextmanager
    async def open_client(self, where):
        async with self.open_session(where) as session:
            yield Client(session, _no_node)

    async def probe_etcd(self, asked, keys):
        return [self.etcd_states.get(each.host, State.WORKS) for each in asked]


def _no_node(*_, **__):
    raise UnreachableError("this machine reaches no node")


class FakeOperator:
    """Agrees to everything.

    Attributes:
        plans: all that it was shown.
        steps: the descriptions of those that have run to their end.
        lines: what it was told.
    """

    def __init__(self, *, is_dry_run=False, accepts_loss=False):
        self.is_dry_run, self.accepts_loss = is_dry_run, accepts_loss
        self.plans, self.steps, self.lines = [], [], []

    def show(self, plans):
        self.plans += plans

    def consent(self, plans, otherwise):
        return False

    def report(self, progress):
        if progress.stage is Stage.ENDED:
            self.steps.append(progress.what)

    def tell(self, line):
        self.lines.append(line)
