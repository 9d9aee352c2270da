"""The processes of a host, as the simulated network and worker threads see them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import trio
from trio import CancelScope

from sim.machine import HOST, KilledError, Threads
from sim.network import SimHost, SimTransport
from sim.procedures import blocking

if TYPE_CHECKING:
    from sim.procedures.faults import Injector
    from sim.procedures.host import SimMachine


class Process(SimHost):
    """A program that runs on a host. The network knows each by a name of its own."""

    def __init__(self, machine: SimMachine, what: str) -> None:
        network = machine.site.network
        super().__init__(network, f"{machine.name()}-{what}-{len(network.hosts)}")
        network.hosts[self.name] = self
        self.machine, self.clock_s = machine, machine.site.clock_s

    async def connect(self, address: str) -> SimTransport:
        """See Network."""
        host, _, port = address.rpartition(":")
        there = self.machine.site.machine_at(host)
        if there is None or not there.is_on:
            await trio.sleep_forever()
        if not self.alive or (target := there.listener(int(port))) is None:
            await trio.lowlevel.checkpoint()
            raise ConnectionRefusedError(f"nobody listens at {address}")
        ours = await super().connect(f"{target.name}:{port}")
        theirs = ours.out.target
        ours.peer, theirs.peer = address, f"{self.machine.address}:{theirs.peer.rpartition(':')[2]}"
        ours.is_local = theirs.is_local = there is self.machine
        return ours


class Command(Process):
    """One run of sheepctl.

    Always holds: once it is killed, none of its code runs until the site has ended. So no handler
    can tidy up, not even one that only writes a file.

    Attributes:
        leases: in etcd, that it was granted.
        error: why it has failed.
    """

    def __init__(self, machine: SimMachine, injector: Injector) -> None:
        super().__init__(machine, "sheepctl")
        self.injector = injector
        self.scope, self.ended = trio.CancelScope(), trio.Event()
        self.leases: list[int] = []
        self.error: BaseException | None = None
        self.code: int | None = None

    def kill(self) -> None:
        """End it as SIGKILL does. The caller must then `halt` if it is a part of it."""
        self.die(silent=False)
        # Its descriptors stay open, so the next command gets other files to lock.
        for lock in (
            *self.machine.root.glob("run/*.lock"),
            *self.machine.drive_keys.glob(".*.lock"),
        ):
            lock.unlink()
        self.ended.set()

    async def halt_if_dead(self) -> None:
        if not self.alive:
            await self.halt()

    async def halt(self) -> NoReturn:
        with CancelScope(shield=True):
            await self.machine.site.ended.wait()
        raise KilledError


class CommandThreads(Threads):
    """A command's threads may block. None is abandoned, because no drive hangs here."""

    async def run_sync(self, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        if not isinstance(command := HOST.get(), Command):
            return await super().run_sync(function, *args, **options)
        await trio.lowlevel.checkpoint()
        await command.halt_if_dead()
        return await blocking.run_blocking(partial(function, *args))
