"""A simulated host. It interprets command lines, so all of sheephost's own code runs."""

from __future__ import annotations

import inspect
import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from subprocess import CompletedProcess
from typing import TYPE_CHECKING

import trio

from fakes.machine import FakeMachine
from sheephost.machine.machine import Machine
from sim.machine import HOST
from sim.procedures import etcd
from sim.procedures.blocking import block_on
from sim.procedures.cryptsetup import Cryptsetup
from sim.procedures.drives import Drives
from sim.procedures.etcd_member import HostMember
from sim.procedures.processes import Process
from sim.procedures.programs import ExitError, NotSimulatedError, parse
from sim.procedures.systemd import Systemd

if TYPE_CHECKING:
    from sim.procedures.site import HostSite

_UNITS = Path(__file__).parents[3] / "systemd"


class SimMachine(FakeMachine):
    """A Debian with the packages installed, and nothing set up. Only a `Command` may use it."""

    # The site has put the simulation below these.
    identity, use_identity = Machine.identity, Machine.use_identity
    open_store, open_session = Machine.open_store, Machine.open_session
    open_client = Machine.open_client

    def __init__(self, site: HostSite, number: int) -> None:
        name = f"host{number}"
        super().__init__(site.directory / name, site.etcd, name=name, address=f"10.0.0.{number}")
        self.site, self.is_on = site, True
        self.drives = Drives(self, site.directory / "shelf")
        self.cryptsetup = Cryptsetup(self)
        self.systemd, self.member = Systemd(self), HostMember(self)
        self.install()

    def install(self):
        super().install()
        for unit in _UNITS.glob("sheepfs*.[st]*"):
            self.write(self.unit_dirs[1] / unit.name, "")
        self.write(
            self.unit_dirs[1].with_name("system-generators") / "systemd-cryptsetup-generator"
        )
        self.write(self.sysfs / "module/dm_crypt")
        self.write(self.machine_id, self.name())
        return self

    async def switch_off(self) -> None:
        self.is_on = False
        await self.systemd.switch_off()

    async def lose_etcd_data(self) -> None:
        await self.interpret(["systemctl", "stop", "etcd"])
        shutil.rmtree(self.etcd_data / "member")

    async def reinstall(self) -> None:
        """Lose the system, and keep the drives."""
        await self.systemd.switch_off()
        for path in list(self.drives.mounted):
            self.drives.umount([str(path)])
        for mapping in list(self.mapper.glob("*")):
            self.cryptsetup.run(["close", mapping.name], b"")
        for top in "etc", "var", "run":
            shutil.rmtree(self.root / top)
        self.users.clear()
        self.install()

    def clock(self):
        return trio.current_time()

    def sleep(self, seconds):
        block_on(partial(trio.sleep, seconds))

    # Programs.

    def execute(self, line, environment=None):
        return self.execute_apart(line, b"", 0)

    def execute_apart(self, line, given, patience_s):
        command = HOST.get()
        try:
            command.injector.before_program(line)
            done = CompletedProcess(line, 0, block_on(partial(self.interpret, line, given)), "")
        except ExitError as error:
            return CompletedProcess(line, error.code, "", str(error))
        command.injector.after_program(line)
        return done

    def launch(self, line, directory, environment, log):
        return self.member.launch(line)

    async def interpret(self, line: Sequence[str], given: bytes = b"") -> str:
        """Do what a program does, and return its output. Raises ExitError."""
        drives = self.drives
        programs = {
            "blkid": drives.blkid,
            "chown": lambda words: parse(words, "--reference --recursive") and "",
            "cp": _copy,
            "cryptsetup": partial(self.cryptsetup.run, given=given),
            "etcd": lambda words: parse(words, "--version") and f"etcd Version: {etcd.VERSION}\n",
            "etcdctl": self.site.etcd.etcdctl,
            "findfs": drives.findfs,
            "journalctl": lambda _: "",
            "mkfs.ext4": drives.mkfs,
            "mount": drives.mount,
            "mv": _move,
            "partx": drives.partx,
            "systemctl": self.systemd.systemctl,
            "systemd-escape": _escape,
            "umount": drives.umount,
            "useradd": self._add_user,
            "usermod": lambda words: parse(words, "--append --groups:") and "",
            "wipefs": drives.wipefs,
        }
        if line[0] not in programs:
            raise NotSimulatedError(f"the program {line[0]}: add it to {__file__}")
        said = programs[line[0]](list(line[1:]))
        self.cryptsetup.close_unused()
        return await said if inspect.isawaitable(said) else said

    def _add_user(self, arguments: list[str]) -> str:
        (name,), _ = parse(arguments, "--system --home-dir: --shell:")
        if name in self.users:
            raise ExitError(f"user '{name}' already exists", 9)
        self.users.add(name)
        return ""

    # Block devices and mounts.

    def is_device(self, path):
        return path.resolve() in self.drives.devices

    def device_number(self, device):
        device.stat()  # It raises as the real one does.
        return self.drives.at(device).number

    def is_busy(self, device):
        return self.is_device(device) and self.drives.is_busy(self.drives.at(device))

    def _device_of(self, path: Path):
        return self.drives.devices.get(path) or self.drives.mounted.get(path)

    def identify_drive(self, path):
        if (device := self._device_of(path)) is None:
            return {}
        drive = (device.below or device).path
        return {"device": str(drive), "model": "SIM", "serial": f"{self.name()}-{drive.name}"}

    def is_encrypted(self, path):
        return bool((device := self._device_of(path)) and device.below)

    def mounts(self):
        return self.drives.table()

    # The network.

    def listener(self, port: int) -> Process | None:
        """Return the daemon that listens at a port."""
        return next(
            (each for each in self.systemd.daemons.values() if port in each.listeners), None
        )

    def listens(self, host, port):
        there = self.site.machine_at(host)
        if there is None or not there.is_on:
            return False
        return there.member.runs if port in (2379, 2380) else bool(there.listener(port))

    async def probe_port(self, address):
        there = self.site.machine_at(address[0])
        return self.listens(*address) if there and there.is_on else None

    def open_etcd(self, endpoints, identity):
        return etcd.Client(endpoints, identity)

    async def probe_etcd(self, asked, keys):
        return [etcd.probe(self.site, each.host) for each in asked]


def _escape(arguments: list[str]) -> str:
    (path,), options = parse(arguments, "--template --path")
    instance = path.strip("/").replace("-", r"\x2d").replace("/", "-")
    return options["--template"].replace("@", f"@{instance}") + "\n"


def _copy(arguments: list[str]) -> str:
    (source, directory), _ = parse(arguments, "--archive")
    shutil.copytree(source, Path(directory, Path(source).name))
    return ""


def _move(arguments: list[str]) -> str:
    (source, target), _ = parse(arguments, "--no-target-directory")
    Path(source).rename(target)
    return ""
