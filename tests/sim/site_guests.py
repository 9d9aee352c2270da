"""The users of a site: VMs that die with their hosts, and a large disk that fills the drives."""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import count

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object
from sheepfs.core.records import VdiRecord
from sim.clients import OBJECT_SECTORS, Shelf, SimClient
from sim.hosts import Host, Site
from sim.kernel import File
from sim.registers import SECTOR, stamp

PAUSE_S = 0.5
"""Mean time between two operations of a VM."""
RETRY_S = 1.0
SPAN_SECTORS = 64
"""A VM uses so many at the start of each object, and so hardly fills the drives."""
PIECE_BYTES = 128 << 10
"""What the large disk has in each object. The drives are smaller than real ones by far more."""


class Guest(SimClient):
    """A VM with a disk of its own. It fails the seed at an error that no lost write explains.

    Attributes:
        start_s: how long its last start took, from the open to the end of the first reads.
        is_reading: it has its disk, and waits in those reads.
        written_bytes: in whole blocks.
    """

    def __init__(self, site: Site, number: int, shelf: Shelf, disk: str) -> None:
        super().__init__(site.hosts[0].mount, number, shelf, 0)
        self.disk = disk
        self.home = site.hosts[0]
        self.commits = 0
        self.written_bytes = 0
        self.start_s = 0.0
        self.is_reading = False
        self.is_running = False
        self._model = shelf.models[disk]
        self._is_stopping = False
        self._has_unflushed = False
        self._may_fail = False
        self._is_unaware = False
        """Its mount may not have heard of a loss yet, and cannot tell what came before that."""

    def start(self, host: Host, *, tries_once: bool = False, is_early: bool = False) -> None:
        """Start it on a host, when the mount's unit is ready unless it `is_early`."""
        assert not self.is_running
        self.home, self.mount = host, host.mount
        self.is_running, self._is_stopping = True, False

        async def run() -> None:
            try:
                if not is_early:
                    await host.is_ready.wait()
                while not self._is_stopping:
                    await self._boot(tries_once)
            except (OSError, AssertionError) as error:
                if host.is_on:
                    self.world.fail(AssertionError(f"the VM of {self.disk}: {error!r}"))
            finally:
                self.is_running = self.is_reading = False

        host.run(run)

    def stop(self) -> None:
        """Let it shut down in order."""
        self._is_stopping = True

    def note_outage(self) -> None:
        """Learn that all copies of what was not flushed may be gone."""
        self._model.lost(holder=False)
        self._may_fail |= self._has_unflushed
        self._is_unaware = True

    async def _boot(self, tries_once: bool) -> None:
        """Run until it is stopped, or has been told of a loss."""
        began = trio.current_time()
        self._has_unflushed = self._may_fail = False
        file = await open_locked(self.home, self.disk, tries_once=tries_once)
        self._model.held_by(file, was_clean=True)
        in_order = False
        try:
            await self._read_first(file)
            self.start_s = trio.current_time() - began
            await self._work(file)
            await file.close()
            in_order = True
        except OSError as error:
            if error.errno != errno.EIO or not self._may_fail:
                raise
            self.say(f"{self.disk} may have lost writes, and its VM starts anew")
            with suppress(OSError):
                await file.close()
        finally:
            self._model.let_go(file, in_order=in_order)

    async def _read_first(self, file: File) -> None:
        self.is_reading = True
        for first in range(0, self._model.sectors, OBJECT_SECTORS):
            await self._read(file, self._model, self.disk, first, SPAN_SECTORS)
        self.is_reading = self._is_unaware = False

    async def _work(self, file: File) -> None:
        operations = (self.commit, self.write, self.burst, self.read, self.punch)
        await self.commit(file, self._model, self.disk)
        while not self._is_stopping:
            (operation,) = self._random.choices(operations, (8, 4, 1, 4, 1))
            await operation(file, self._model, self.disk)
            self.done += 1
            await trio.sleep(self._random.uniform(0, 2 * PAUSE_S))
        await self.flush(file, self._model, self.disk)

    def _range(self, model) -> tuple[int, int]:
        count = self._random.choice((1, 8, 8, 16))
        first = self._random.randrange(0, SPAN_SECTORS - count + 1, min(count, 8))
        return self._random.randrange(0, model.sectors, OBJECT_SECTORS) + first, count

    def _note_change(self) -> None:
        self._has_unflushed = True
        self._may_fail |= self._is_unaware

    async def write(self, file, model, name) -> None:
        self._note_change()
        await super().write(file, model, name)
        self.written_bytes += max(self._last_written[1] * SECTOR, BLOCK_SIZE)

    async def punch(self, file, model, name) -> None:
        self._note_change()
        await super().punch(file, model, name)

    async def flush(self, file, model, name) -> None:
        await super().flush(file, model, name)
        self._has_unflushed = False
        self.commits += 1


async def open_locked(host: Host, disk: str, *, tries_once: bool = False) -> File:
    """Open and lock a disk as QEMU does. Further tries are those of a cluster manager."""
    while True:
        file = None
        try:
            file = await host.mount.open(disk)
            await file.lock()
        except OSError as error:
            host.mount.say(f"{disk} cannot be opened: {error}")
            if tries_once or not host.is_on:
                raise
            if file is not None:
                with suppress(OSError):
                    await file.close()
            await trio.sleep(RETRY_S)
        else:
            host.mount.say(f"{disk} locked")
            return file


class Bulk:
    """A disk with data in every group. It is written only between faults, and flushed at once.

    Attributes:
        values: index of an object -> the value of its first block; the other blocks never change.
    """

    def __init__(self, name: str, record: VdiRecord) -> None:
        self.name = name
        self.values: dict[int, int] = {}
        self.written_bytes = 0
        self._record = record
        self._next_value = count(1)

    def fitting(self, *limits: tuple[ClusterMap, Mapping[int, float]]) -> list[int]:
        """Return the next objects, as many as fit under each map in the bytes given by node."""
        taken = [Counter[int]() for _ in limits]
        found: list[int] = []
        for index in count(len(self.values)):
            for used, (cluster_map, room) in zip(taken, limits, strict=True):
                members = self.members(cluster_map, index)
                used.update(dict.fromkeys(members, PIECE_BYTES))
                if any(used[node] > room[node] for node in members):
                    return found
            found.append(index)

    def members(self, cluster_map: ClusterMap, index: int) -> tuple[int, ...]:
        """Return the nodes that an object belongs on."""
        return cluster_map.group(self._oid(index)).members

    async def append(self, host: Host, indexes: Iterable[int]) -> None:
        """Write new objects."""
        async with self._opened(host) as file:
            for index in indexes:
                self.values[index] = next(self._next_value)
                await file.write(index * OBJECT_SIZE, self._content(index))
                self.written_bytes += PIECE_BYTES

    async def discard(self, host: Host, indexes: Iterable[int]) -> None:
        """Undo `append`."""
        async with self._opened(host) as file:
            for index in indexes:
                del self.values[index]
                await file.punch(index * OBJECT_SIZE, OBJECT_SIZE)

    async def touch(self, host: Host, cluster_map: ClusterMap) -> None:
        """Read and overwrite a block in each group."""
        async with self._opened(host) as file:
            for index in self._one_per_group(cluster_map):
                await self._check(file, index, BLOCK_SIZE)
                self.values[index] = next(self._next_value)
                await file.write(index * OBJECT_SIZE, self._content(index)[:BLOCK_SIZE])
                self.written_bytes += BLOCK_SIZE

    async def verify(self, host: Host) -> None:
        """Read everything."""
        async with self._opened(host) as file:
            for index in self.values:
                await self._check(file, index, PIECE_BYTES)

    async def undone(self, host: Host) -> list[int]:
        """Return the objects that have lost their last write."""
        found = []
        async with self._opened(host) as file:
            for index in self.values:
                with suppress(OSError):
                    if await file.read(index * OBJECT_SIZE, PIECE_BYTES) == self._content(index):
                        continue
                found.append(index)
        return found

    @asynccontextmanager
    async def _opened(self, host: Host) -> AsyncIterator[File]:
        await host.is_ready.wait()
        async with await open_locked(host, self.name) as file:
            yield file
            await file.fsync()

    async def _check(self, file: File, index: int, size: int) -> None:
        data = await file.read(index * OBJECT_SIZE, size)
        is_right = data == self._content(index)[:size]
        assert is_right, f"object {index} of {self.name} begins with {data[:40]!r}"

    def _one_per_group(self, cluster_map: ClusterMap) -> Iterator[int]:
        yield from {cluster_map.place(self._oid(index)): index for index in self.values}.values()

    def _oid(self, index: int) -> int:
        return data_object(self._record.layer, index)

    def _content(self, index: int) -> bytes:
        first = stamp(self._record.id, index, self.values[index]) * (BLOCK_SIZE // SECTOR)
        return first + stamp(self._record.id, index, 1) * ((PIECE_BYTES - BLOCK_SIZE) // SECTOR)
