"""Programs on simulated mounts: they open disks, write, read and check what they read."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from random import Random

import trio

from sim.kernel import File, SimMount
from sim.network import SimHost
from sim.registers import SECTOR, ZEROS, stamp
from sim.registers import Volume as Model

OBJECT_SECTORS = 8192
BLOCK_SECTORS = 8
MOST_VOLUMES = 6
SPAN = 200
"""Writes go to so many sectors around each border of objects, so that they meet each other."""


@dataclass
class Shelf:
    """The volumes and snapshots that the clients share, by file name, and what they may hold.

    Attributes:
        weights: how often a snapshot is made, read and deleted, and a clone made.
    """

    models: dict[str, Model]
    weights: tuple[float, float, float, float]
    snapshots: dict[str, Model] = field(default_factory=dict)

    def snapshots_of(self, name: str) -> list[str]:
        """Return the snapshots of a volume."""
        return [file for file in self.snapshots if file.startswith(f"{name.removesuffix('.raw')}@")]


class SimClient:
    """A program that locks any disk that it can get, until its operations are done."""

    def __init__(self, mount: SimMount, number: int, shelf: Shelf, count: int) -> None:
        self.world = mount.world
        self.mount = mount
        self.shelf = shelf
        self.left = count
        self.done = 0
        self.pause_s = 0.0
        """Mean time between two operations."""
        self.under_way: dict[object, tuple[float, str]] = {}
        """Operations: when they began, and what they are."""
        self._last_written = (0, 1)
        self._turn = 0
        """Operations until it lets go of the disk."""
        self._random = Random(self.world.rng.random())
        self._values = (number << 40) + 1
        self._depth = self._random.choice((1, 4, 16))

    @property
    def name(self) -> str:
        """Of the host that it runs on now."""
        return self.mount.name

    @property
    def host(self) -> SimHost:
        return self.mount.host

    def say(self, what: str) -> None:
        """Add to the history."""
        self.mount.say(what)

    def kill(self) -> None:
        """Kill its mount's process; as often as not, the host lives, and the files stay open."""
        if not self.host.alive:
            return
        if self._random.random() < 0.5:
            self.say("its host lives")
            self.mount.kill()
        else:
            self.mount.reboot()
        after_s = self._random.uniform(0, self._random.choice((0.1, 5, 5, 40)))
        self.world.nursery.start_soon(self.mount.start, after_s)

    @contextmanager
    def doing(self, what: str) -> Iterator[None]:
        """Have an operation under way for as long as the block runs."""
        key = object()
        self.under_way[key] = trio.current_time(), what
        try:
            yield
        finally:
            del self.under_way[key]

    async def run(self) -> None:
        """Work until all operations are done."""
        while self.left > 0:
            name = self._random.choice(sorted(self.shelf.models))
            try:
                await self._use(self.shelf.models[name], name)
            except OSError as error:
                if error.errno != errno.EAGAIN:
                    self.say(f"{name}: {error}")
                await trio.sleep(self._random.uniform(0.05, 0.5))
        self.say("has finished")

    async def _use(self, model: Model, name: str) -> None:
        file = await self.mount.open(name)
        in_order = False
        try:
            async with file:
                await file.lock()
                self.say(f"{name} locked")
                model.held_by(file, was_clean=True)
                await self._operate(file, model, name, self._random.randint(5, 80))
            in_order = True
            self.say(f"{name} closed")
        finally:
            model.let_go(file, in_order=in_order)

    async def _operate(self, file: File, model: Model, name: str, count: int) -> None:
        """Do so many operations, several at a time; the first error ends it."""
        slots = trio.Semaphore(self._depth)
        problem: OSError | None = None
        self._turn = count

        async def one(operation) -> None:
            nonlocal problem
            self.left += 1  # Should it not come to its end, another one takes its place.
            try:
                with self.doing(f"{operation.__name__} of {name}"):
                    await operation(file, model, name)
                self.done += 1
                self.left -= 1
            except OSError as error:
                self.say(f"{name} {operation.__name__}: {error}")
                problem = problem or error
            except AssertionError as error:
                self.world.fail(error)
            finally:
                slots.release()

        async with trio.open_nursery() as nursery:
            while self._turn > 0:
                self._turn -= 1
                if self.pause_s:
                    await trio.sleep(self._random.expovariate(1 / self.pause_s))
                await slots.acquire()
                if problem or self.left <= 0:
                    slots.release()
                    break
                self.left -= 1
                (operation,) = self._random.choices(
                    (
                        self.write, self.burst, self.read, self.read_blocks,
                        self.flush, self.commit, self.punch,
                        self.snapshot, self.read_snapshot, self.delete_snapshot, self.clone,
                    ),
                    (40, 5, 22, 8, 7, 6, 8, *self.shelf.weights),
                )  # fmt: skip
                nursery.start_soon(one, operation)
        if problem:
            raise problem

    def _range(self, model: Model) -> tuple[int, int]:
        border = self._random.randrange(0, model.sectors + 1, OBJECT_SECTORS)
        first = max(0, min(border + self._random.randint(-SPAN, SPAN), model.sectors - 1))
        if self._random.random() < 0.7:
            first -= first % 8
        count = self._random.choice((1, 8, 8, 8, 16, 40, 64))
        return first, min(count, model.sectors - first)

    async def write(self, file: File, model: Model, name: str) -> None:
        """Write sectors with a value of their own."""
        first, count = self._last_written = self._range(model)
        self._values += 1
        value = self._values
        data = b"".join(stamp(model.number, first + i, value) for i in range(count))
        issued = model.begin(first, count, value, self.world.history.event())
        self.say(f"{name} write {first}+{count} = {value:#x}")
        await file.write(first * SECTOR, data)
        issued.completed = self.world.history.event()
        self.say(f"{name} wrote {value:#x}")

    async def burst(self, file: File, model: Model, name: str) -> None:
        """Issue several writes at once: the mount takes them as a batch."""
        await self._at_once(self._random.randint(3, 8), partial(self.write, file, model, name))

    async def read_blocks(self, file: File, model: Model, name: str) -> None:
        """Read several single blocks at once, so that they share frames in the read lane."""

        async def read() -> None:
            is_recent = self._random.random() < 0.2
            sector, _ = self._last_written if is_recent else self._range(model)
            block = min(sector, model.sectors - BLOCK_SECTORS) // BLOCK_SECTORS
            await self._read(file, model, name, block * BLOCK_SECTORS, BLOCK_SECTORS)

        await read()  # It turns the lanes on, and renews the read lease.
        await self._at_once(self._random.randint(1, 4), read)

    async def _at_once(self, count: int, operation: Callable[[], Awaitable[None]]) -> None:
        errors: list[OSError] = []

        async def one() -> None:
            try:
                await operation()
            except OSError as error:
                errors.append(error)
            except AssertionError as error:
                self.world.fail(error)

        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(one)
        if errors:
            raise errors[0]

    async def punch(self, file: File, model: Model, name: str) -> None:
        """Discard sectors."""
        first, count = self._range(model)
        if self._random.random() < 0.1:
            first, count = first - first % OBJECT_SECTORS, OBJECT_SECTORS
            count = min(count, model.sectors - first)
        issued = model.begin(first, count, ZEROS, self.world.history.event())
        self.say(f"{name} punch {first}+{count}")
        await file.punch(first * SECTOR, count * SECTOR)
        issued.completed = self.world.history.event()
        self.say(f"{name} punched {first}+{count}")

    async def read(self, file: File, model: Model, name: str) -> None:
        """Read sectors and check them."""
        await self._read(file, model, name, *self._range(model))

    async def _read(self, file: File, model: Model, name: str, first: int, count: int) -> None:
        issued = self.world.history.event()
        with model.reading():
            data = await file.read(first * SECTOR, count * SECTOR)
            self.say(f"{name} read {first}+{count}")
            model.check(first, data, issued)

    async def commit(self, file: File, model: Model, name: str) -> None:
        """Write and flush at once, as a database does: both are under way together."""
        await self.write(file, model, name)
        await self.flush(file, model, name)

    async def flush(self, file: File, model: Model, name: str) -> None:
        """Make durable."""
        issued = self.world.history.event()
        self.say(f"{name} flush {issued}")
        await file.fsync()
        self.say(f"{name} flushed {issued}")
        model.flushed(issued)

    async def snapshot(self, file: File, model: Model, name: str) -> None:
        """Keep the volume as it is."""
        self._values += 1
        tag = f"s{self._values:x}"
        issued = self.world.history.event()
        self.say(f"{name} snapshot {tag}")
        with model.reading():
            await self.mount.call(lambda cluster: cluster.snapshot(file.vdi, tag), file.vdi)
            self.shelf.snapshots[f"{name.removesuffix('.raw')}@{tag}.raw"] = model.frozen(issued)
        self.say(f"{name} has snapshot {tag}")

    async def read_snapshot(self, file: File, model: Model, name: str) -> None:
        """Read sectors of a snapshot and check them."""
        files = self.shelf.snapshots_of(name)
        if not files:
            return
        other = self._random.choice(files)
        frozen = self.shelf.snapshots[other]

        async def read() -> None:
            first, count = self._range(frozen)
            issued = self.world.history.event()
            data = await opened.read(first * SECTOR, count * SECTOR)
            self.say(f"{other} read {first}+{count}")
            if other in self.shelf.snapshots:
                frozen.check(first, data, issued)

        async with await self.mount.open(other, os.O_RDONLY) as opened:
            await read()  # It loads the map, without which no batch and no lane reads.
            await self._at_once(3, read)

    async def delete_snapshot(self, file: File, model: Model, name: str) -> None:
        """Delete a snapshot: what it alone names is reclaimed."""
        files = self.shelf.snapshots_of(name)
        if files:
            other = self._random.choice(files)
            del self.shelf.snapshots[other]
            self.say(f"delete {other}")
            await self.mount.call(lambda cluster: cluster.delete(other))

    async def clone(self, file: File, model: Model, name: str) -> None:
        """Make a new volume that begins as this one is."""
        if len(self.shelf.models) >= MOST_VOLUMES:
            return
        self._values += 1
        other = f"x{self._values:x}.raw"
        issued = self.world.history.event()
        self.say(f"{name} clone {other}")
        with model.reading():
            await self.mount.call(lambda cluster: cluster.clone(file.vdi, other), file.vdi)
            self.shelf.models[other] = model.frozen(issued)
        self.say(f"{name} has clone {other}")
