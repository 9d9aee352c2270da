"""A real storage daemon, on the real files of its data directory."""

from __future__ import annotations

import shlex
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.security_records import PLAIN
from sheepfs.identity.credentials import Identity
from sheepfs.metadata.node_places import put_place
from sheepfs.runtime.host_settings import read_file
from sheepfs.runtime.tasks import first_error
from sim.machine import HOST
from sim.procedures.etcd import Client
from sim.procedures.processes import Process
from sim.procedures.programs import ExitError, parse
from storaged.daemon import Daemon, Machine, Options
from storaged.store.disk import Activity, DiskSpace, FileDisk

if TYPE_CHECKING:
    from sim.procedures.host import SimMachine

CAPACITY_BYTES = 4 << 30


class _Disk(FileDisk):
    """Tells nothing of the machine that runs the test."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.has_reliable_syncfs = self.copies_on_write = self.is_btrfs = False
        self.file_system = ""

    def space(self) -> DiskSpace:
        return DiskSpace(CAPACITY_BYTES, CAPACITY_BYTES - (16 << 20))

    def activity(self) -> Activity:
        return Activity(0, 0)


class Storaged(Process):
    """The process of `sheepfs-storaged@NAME.service`."""

    def __init__(self, machine: SimMachine, unit: str, place: Path) -> None:
        super().__init__(machine, place.name)
        self._unit, self._place = unit, place
        self._scope = trio.CancelScope()
        self._has_started, self._ended = trio.Event(), trio.Event()
        self._last_words = ""

    async def start(self) -> None:
        """Return once it is ready. Raises ExitError."""
        self.machine.site.nursery.start_soon(self._run)
        await self._has_started.wait()
        if not self.alive:
            raise ExitError(f"Job for {self._unit} failed: {self._last_words}")

    async def stop(self, *, at_once: bool = False) -> None:
        if at_once or not self._has_started.is_set():
            self.die(silent=False)
            self._scope.cancel()
        elif self.alive:
            self._daemon.stop()
        await self._ended.wait()

    async def _run(self) -> None:
        HOST.set(self)
        try:
            with self._scope:
                self._daemon = self._configured()
                await self._daemon.run(lambda _: self._has_started.set())
        except (SheepError, OSError, ExceptionGroup) as raised:
            if not isinstance(error := first_error(raised), SheepError | OSError):
                raise
            self._last_words = str(error)
            self.machine.site.history.say(self.name, f"ends: {error}")
        finally:
            self.die(silent=False)
            self._has_started.set()
            self._ended.set()

    def _configured(self) -> Daemon:
        machine = self.machine
        files = machine.settings_file, machine.settings_dir / f"sheepfs-storaged-{self._place.name}"
        settings = {name: value for file in files for name, value in read_file(file).values.items()}
        words = shlex.split(settings.get("STORAGED_OPTIONS", ""))
        given = parse(words, "--listen: --class:").options
        listen = given.get("--listen", "0.0.0.0:7000")
        self.identity = Identity(Path(settings["SHEEPFS_IDENTITY"]))
        options = Options(
            self._place, settings["SHEEPFS_ETCD"], settings["SHEEPFS_CLUSTER"], listen,
            f"{machine.address}:{listen.rpartition(':')[2]}", None, None, machine.site.pg_count,
            device_class=given.get("--class"), rack=settings.get("SHEEPFS_RACK", ""),
        )  # fmt: skip
        return Daemon(options, Machine(self, Client, _Disk(self._place), self._note_place))

    @asynccontextmanager
    async def _note_place(self, records, name: str):
        """Record what a daemon would ask the kernel: which drive it has."""
        machine, place = self.machine, self._place
        device = machine.drives.mounted.get(place)
        encryption = device.below.header.uuid.replace("-", "") if device and device.below else PLAIN
        await put_place(
            *(records, int(name.split()[1]), machine.name(), str(place.resolve())),
            str(place if device else machine.root),
            unit=self._unit,
            encryption=encryption,
            **machine.identify_drive(place),
        )
        yield
