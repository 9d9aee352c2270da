"""A site whose hosts are set up by sheepctl itself, with real certificates and storage daemons."""

from __future__ import annotations

import importlib
import inspect
import io
import os
import shlex
import socket
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from copy import copy
from functools import cache, partial
from pathlib import Path
from random import Random

import pytest
import trio

from sheepctl.commandline.parser import build_parser, parse
from sheepfs.admin.base import session
from sheepfs.cluster import connecting
from sheepfs.core.errors import SheepError
from sheepfs.net.transport import TCP, Tcp
from sheepfs.runtime import service
from sheepfs.runtime.feedback import SHOW_NOTE
from sheepfs.runtime.host_settings import read_file
from sheepfs.runtime.tasks import first_error
from sheephost.plan.operator import Operator
from sheephost.plan.steps import Progress
from sim.machine import HOST
from sim.procedures import blocking
from sim.procedures.discovery import all_procedures
from sim.procedures.etcd import Client, Server
from sim.procedures.faults import CtrlC, Injector
from sim.procedures.host import SimMachine
from sim.procedures.processes import Command, CommandThreads
from sim.sites import STORE
from sim.world import World
from storaged import wiring

HOSTS = 4
PATIENCE_S = 900.0
"""A command that takes longer hangs."""


class HostSite(World):
    """Each host has two blank drives, sdb and sdc.

    Args:
        directory: has all files. Its name begins with `sim-site-`.

    Attributes:
        clock_s: added to the simulation's date, because certificates go by the real one.
        printed: what the last command has printed.
        called: the procedures that it has called.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(0, 0, harsh=False)
        self.pg_count, self.sizes, self.scrub_every_s, self.out_after_s = 2, STORE, 0.0, 36_000.0
        self.knobs = {}
        self.threads, self.etcd = CommandThreads(Random(0)), Server()
        self.directory = directory
        self.clock_s = time.time() - 1_700_000_000
        self.ended = trio.Event()
        self.printed = io.StringIO()
        self.called: set[str] = set()
        self.machines = [SimMachine(self, number) for number in range(1, HOSTS + 1)]
        for machine in self.machines:
            machine.drives.plug_in("sdb")
            machine.drives.plug_in("sdc")

    def host(self, name: str) -> SimMachine:
        (machine,) = (each for each in self.machines if each.name() == name)
        return machine

    def machine_at(self, address: str) -> SimMachine | None:
        return next((each for each in self.machines if each.address == address), None)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """See World."""
        with self._installed():
            async with trio.open_nursery() as self.nursery:
                try:
                    yield
                finally:
                    self.ended.set()
                    for process in self.network.hosts.values():
                        process.die(silent=True)
                    self.nursery.cancel_scope.cancel()
        # Trio idles once as it ends, which the clock takes for a hang if no daemon has ever run.
        self.network.at(self.network.now + 1, lambda: None)

    @contextmanager
    def _installed(self) -> Iterator[None]:
        """Give each process its own network, certificate and host name."""
        own_identity = property(
            lambda _: HOST.get().identity, lambda _, new: setattr(HOST.get(), "identity", new)
        )
        with pytest.MonkeyPatch.context() as patch:
            for module in session, connecting, wiring:
                patch.setattr(module, "Etcd", Client)
            patch.setattr(TCP, "connect", lambda address: HOST.get().connect(address))
            patch.setattr(Tcp, "identity", own_identity, raising=False)
            patch.setattr(socket, "gethostname", lambda: HOST.get().machine.name())
            patch.setattr(service, "SETTINGS_FILE", self.directory / "no-settings")
            patch.setattr(trio.from_thread, "check_cancelled", lambda: None)
            for name, module in all_procedures().items():
                function = name.rpartition(".")[2]
                patch.setattr(module, function, partial(self._call, name, vars(module)[function]))
            patch.setattr(trio, "run", _run_inside)
            for sync in "fsync", "fdatasync":
                patch.setattr(os, sync, lambda _: None)
            patch.setattr(sys, "stdin", io.StringIO())
            for stream in "stdout", "stderr":
                patch.setattr(sys, stream, self.printed)
            yield

    def _call(self, name: str, procedure, machine, operator, *values, **named):
        """Call a procedure, and let the injector hear what it reports to its operator."""
        if not isinstance(operator, _Overheard):
            self.called.add(name)
            operator = _Overheard(operator)
        return procedure(machine, operator, *values, **named)

    async def type(self, host: str, line: str, injector: Injector | None = None) -> Command:
        """Run `sheepctl LINE` on a host, and answer yes. /dev/sdX is that host's drive."""
        machine = self.host(host)
        command = Command(machine, injector or Injector())
        self.history.say(host, f"sheepctl {line[:100]}")
        self.called.clear()
        self.printed.seek(0)
        self.printed.truncate()
        self.nursery.start_soon(self._run, command, line)
        with trio.move_on_after(PATIENCE_S):
            await command.ended.wait()
        self.history.say(host, f"{self.printed.getvalue()}exit: {command.code} {command.error!r}")
        assert command.ended.is_set(), f"`sheepctl {line[:100]}` hangs"
        # To wait for the end of its leases would only cost time.
        for lease in () if self.etcd.is_down else command.leases:
            self.etcd.revoke(lease)
        return command

    async def must(self, host: str, line: str) -> str:
        """Like `type`, for a command that has to succeed. Returns what it has printed."""
        command = await self.type(host, line)
        assert command.code == 0, f"`sheepctl {line[:100]}` on {host} fails: {command.error}"
        return self.printed.getvalue()

    async def _run(self, command: Command, line: str) -> None:
        HOST.set(command)
        SHOW_NOTE.set(print)
        command.machine.cluster_keys.clear()
        try:
            with command.scope:
                command.code = await blocking.run_async(_main(command.machine, line))
        except BaseException as raised:
            command.error = first_error(raised)
            if not (self.ended.is_set() or isinstance(command.error, SheepError | CtrlC)):
                raise
        finally:
            command.die(silent=False)
            command.ended.set()


class _Overheard:
    def __init__(self, operator: Operator) -> None:
        self._operator = operator

    def __getattr__(self, name: str):
        return getattr(self._operator, name)

    def report(self, progress: Progress) -> None:
        self._operator.report(progress)
        HOST.get().injector.report(progress)


async def _main(machine: SimMachine, line: str) -> int:
    """Do what sheepctl's `main` does, without an event loop of its own."""
    arguments = copy(_parsed(line.replace(" /dev/sd", f" {machine.dev}/sd")))
    arguments.machine, arguments.yes = machine, True
    if arguments.asks_cluster:
        settings = read_file(machine.settings_file).values
        arguments.etcd = settings.get("SHEEPFS_ETCD", service.DEFAULT_ETCD)
        arguments.cluster = settings.get("SHEEPFS_CLUSTER", service.DEFAULT_CLUSTER)
        if identity := settings.get("SHEEPFS_IDENTITY"):
            machine.use_identity(Path(identity))
    module = importlib.import_module(f"sheepctl.commands.{arguments.module}")
    result = getattr(module, arguments.function)(arguments)
    return await result if inspect.isawaitable(result) else result


def _run_inside(function, *values):
    """Stand in for `trio.run`, in a command that is not async."""
    return blocking.block_on(lambda: blocking.run_async(function(*values)))


def _parsed(line: str):
    words = shlex.split(line)
    return parse(_parser(*words[:2]), words)


@cache
def _parser(*words: str):
    return build_parser(words)
