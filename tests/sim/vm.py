"""A virtual machine and its disk, and a program that looks on: nothing that these do may fail."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress

import trio

from sheepfs.cluster.connecting import join
from sheepfs.runtime.callbacks import read_bytes
from sim.clients import Shelf, SimClient
from sim.kernel import File, SimMount
from sim.machine import HOST
from sim.promises import QUIET
from sim.registers import SECTOR
from sim.registers import Volume as Model
from sim.world import CLUSTER, World

LOOK_EVERY_S = 0.5
RETRY_S = 0.2
Deadline = Callable[[str, float, bool, bool], float]
"""Host, when an operation began, whether it opens a disk, and moves it -> when it must be done."""


class PromisedClient(SimClient):
    """A program whose operations must not fail, or take longer than promised."""

    def __init__(self, mount: SimMount, number: int, shelf: Shelf, deadline: Deadline) -> None:
        super().__init__(mount, number, shelf, 1 << 60)
        self._deadline = deadline
        self._needs = [mount]
        """The mounts whose faults may hold it up."""

    @contextmanager
    def doing(self, what: str) -> Iterator[None]:
        """See SimClient. Fails the seed when the operation breaks the promise."""
        began = trio.current_time()
        try:
            with super().doing(what):
                yield
        except OSError as error:
            self.world.fail(AssertionError(f"{self.name}: {what}: {error!r}"))
            raise
        self._check(what, began)

    def _allowed(self, began: float, *, opening: bool) -> float:
        moving = len(self._needs) > 1
        return max(self._deadline(mount.name, began, opening, moving) for mount in self._needs)

    def _check(self, what: str, began: float) -> None:
        now = trio.current_time()
        allowed = self._allowed(began, opening=what.startswith(("open", "look")))
        if now > allowed:
            promised = f"{allowed - began:.1f} s are promised"
            self.world.fail(AssertionError(f"{self.name}: {what}: {now - began:.1f} s; {promised}"))

    async def watch(self) -> None:
        """Look for operations that take too long; runs until cancelled."""
        while True:
            await trio.sleep(LOOK_EVERY_S)
            for began, what in list(self.under_way.values()):
                self._check(what, began)

    def stop(self) -> None:
        """Let it end when what is under way is done."""
        self.left = 0


class Vm(PromisedClient):
    """A virtual machine with a disk of its own; it restarts, and moves between two hosts.

    At each start it is drawn whether its QEMU takes locks.
    """

    def __init__(
        self, mounts: Sequence[SimMount], number: int, shelf: Shelf, deadline: Deadline, disk: str
    ) -> None:
        super().__init__(mounts[number - 1], number, shelf, deadline)
        self.mounts = mounts
        self._disk = disk
        self._model = shelf.models[disk]
        self._file: File
        self._locks = True
        self._moving = trio.Event()

    async def hurry(self) -> None:
        """Let it restart or move now; return as it takes the next step of that."""
        self._turn = 0
        await self._moving.wait()

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            await self._start()
            while True:
                self._needs = [self.mount]
                await self._work(self._random.randint(5, 80))
                if self.left <= 0:
                    break
                (other,) = (mount for mount in self.mounts if mount is not self.mount)
                move = self._random.choice((None, self._migrate, self._migrate, self._take_over))
                if move is None:
                    await self._shut_down()
                    await self._start()
                else:
                    await move(other)
            await self._shut_down()

    async def _work(self, count: int) -> None:
        await self._operate(self._file, self._model, self._disk, count)

    async def _opening(self, what: str, step: Callable[[], Awaitable]):
        """Take a step that needs etcd; only while there is a fault may it need several tries."""
        began = trio.current_time()
        self.say(f"{self._disk} opening: {what}")
        self._moving.set()
        self._moving = trio.Event()
        with self.doing(f"opening {self._disk}: {what}"):
            while True:
                try:
                    return await step()
                except OSError as error:
                    if self._allowed(began, opening=True) <= began + QUIET.opening.seconds:
                        raise
                    self.say(f"{self._disk} cannot be opened yet: {error}")
                    await trio.sleep(RETRY_S)

    async def _start(self) -> None:
        self._locks = self._random.random() < 0.5
        await self._resume(None)

    async def _resume(self, file: File | None) -> None:
        """Get as far as the first write; `file`: if the disk is open already."""

        async def step() -> None:
            nonlocal file
            self._file = file = file or await self.mount.open(self._disk)
            if self._locks:
                await file.lock()
            await self._read(file, self._model, self._disk, *self._last_written)
            await self.write(file, self._model, self._disk)

        await self._opening(f"start {'with' if self._locks else 'without'} locks", step)

    async def _last_flush(self) -> None:
        with self.doing(f"last flush of {self._disk}"):
            await self.flush(self._file, self._model, self._disk)

    async def _shut_down(self) -> None:
        await self._last_flush()
        with self.doing(f"close of {self._disk}"):
            await self._file.close()

    async def _migrate(self, target: SimMount) -> None:
        """Live: the target reads while the source runs, and writes before the source has ended."""
        source, self._needs = self._file, [target]
        file = await self._opening("on the target", lambda: target.open(self._disk))
        await self._opening("the target reads", lambda: file.read(0, SECTOR))
        self._needs = [self.mount]
        await self._work(self._random.randint(0, 6))
        await self._last_flush()
        if self._locks:
            await self._opening("the source unlocks", source.unlock)
        self.mount, self._needs = target, [*self.mounts]
        await self._resume(file)
        self._nursery.start_soon(self._close if self._locks else self._stays_lost, source)

    async def _take_over(self, target: SimMount) -> None:
        """`vdi unlock --force`, and a start elsewhere, though the first QEMU is still there."""
        source = self._file
        self.mount, self._needs = target, [*self.mounts]
        self._model.lost(holder=True)
        await self._opening(
            "by force",
            lambda: target.call(lambda cluster: cluster.attachments.take_from_holder(source.vdi)),
        )
        await self._start()
        self._nursery.start_soon(self._stays_lost, source)

    async def _stays_lost(self, file: File) -> None:
        """A file that has lost the disk fails, whatever happens on its host afterwards."""
        for _ in range(3):
            with trio.move_on_after(self._random.choice((0.0, 1.0, 10.0))):
                while self.left > 0:
                    await trio.sleep(LOOK_EVERY_S)
            offset = self._range(self._model)[0] * SECTOR
            file.mount.say(f"{self._disk} is tried through a file that has lost it")
            # The model knows no such sector: whoever reads it fails the seed.
            await self._fails("write", file.write(offset, b"?" * SECTOR, dsync=True))
            await self._fails("read", file.read(offset, SECTOR))
        await self._close(file)

    async def _fails(self, what: str, request: Awaitable) -> None:
        try:
            await request
            outcome = "succeeds"
        except OSError as error:
            if error.errno in (errno.EIO, errno.EBADF):
                return
            outcome = f"gives {error}"
        self.world.fail(AssertionError(f"a {what} of a file that has lost {self._disk} {outcome}"))

    async def _close(self, file: File) -> None:
        with suppress(OSError):
            await file.close()


class Visitor(PromisedClient):
    """Reads the disks that other hosts use, and takes and deletes snapshots of them."""

    async def run(self) -> None:
        while self.left > 0:
            name = self._random.choice(sorted(self.shelf.models))
            model = self.shelf.models[name]
            self._check_read = model.opened_elsewhere()
            try:
                async with await self.mount.open(name, os.O_RDONLY) as file:
                    for _ in range(self._random.randint(1, 30)):
                        await trio.sleep(self._random.expovariate(1 / self.pause_s))
                        await self._look_or_more(file, model, name)
                        self.done += 1
            except OSError as error:
                self.say(f"{name}: {error}")
                await trio.sleep(RETRY_S)

    async def _look_or_more(self, file: File, model: Model, name: str) -> None:
        """Do something; what needs etcd may fail with it."""
        (operation,) = self._random.choices(
            (self.look, self.snapshot, self.read_snapshot, self.delete_snapshot, self.clone),
            (20, 2, 3, 2, 0.5),
        )
        await operation(file, model, name)

    async def look(self, file: File, model: Model, name: str) -> None:
        """Read what another mount writes: nothing older than was flushed before the open."""
        first, count = self._range(model)
        with self.doing(f"look at {name}"):
            data = await file.read(first * SECTOR, count * SECTOR)
        self.say(f"{name} looked at {first}+{count}")
        self._check_read(first, data)


@asynccontextmanager
async def reading_beside(world: World, vms: Sequence[Vm]) -> AsyncIterator[str]:
    """Have a program on another host read a VM's disk in the block; gives the host's name.

    A read may wait, but sees all that was flushed before it began.
    """
    host, vm = world.network.host("reader"), world.rng.choice(vms)
    is_over = trio.Event()

    async def read(task_status) -> None:
        HOST.set(host)
        async with join(world.etcd_client(host), CLUSTER, host.name, network=host) as cluster:
            async with cluster.opened(vm._model.number) as volume:
                await read_bytes(volume, 0, SECTOR)
                while volume.attached:  # Cut off within a resync, it would hold up the VM.
                    await trio.sleep(RETRY_S)
                await volume.settled()
                task_status.started()
                while not is_over.is_set():
                    first, count = vm._last_written
                    await trio.sleep(1)
                    check = vm._model.opened_elsewhere()
                    check(first, await read_bytes(volume, first * SECTOR, count * SECTOR))
            await cluster.close()

    async with trio.open_nursery() as nursery:
        await nursery.start(read)
        yield host.name
        is_over.set()
