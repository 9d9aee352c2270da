"""A busy neighbour: a disk that is written as fast as the cluster allows.

Its requests may wait for any time. But none may fail, and its data has to be there at the end.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import count, cycle
from random import Random
from typing import NamedTuple

import trio

from sim.drive_queue import Rate
from sim.kernel import File, SimMount
from sim.tolerated import Tolerated
from sim.world import World

MIB = 1 << 20
SLOW_DRIVE = Rate(500, 40e6)
SEED_BYTES = 16 * MIB
LEAD_S, OVERLAP_S = 2.0, 2.0
"""In a seed, the neighbour begins so long before each fault, and goes on so long into it. To be
busy all the time would make a seed many times as dear."""


class Load(NamedTuple):
    """Writes of one size, of which `depth` are always in flight."""

    size_bytes: int
    depth: int
    is_random: bool = True


LOADS = {
    "random": Load(4 << 10, 32),
    "deep": Load(32 << 10, 256),
    "stream": Load(MIB, 8, is_random=False),
}


def set_drives(world: World, rate: Rate | None) -> None:
    """Give the drives of all nodes a rate; None: they take no time."""
    for node in world.nodes:
        node.queue.rate = rate


async def full_disk(mount: SimMount, name: str, size_bytes: int) -> File:
    """Make a disk with three copies, write all of it, and return it open."""
    await mount.call(lambda cluster: cluster.catalog.vdis.create(name, size_bytes, 3))
    file = await mount.open(name)
    await file.lock()
    for offset in range(0, size_bytes, MIB):
        await file.write(offset, b"f" * MIB)
    await file.fsync()
    return file


class Neighbour:
    """Overwrites a full disk, and never flushes."""

    def __init__(self, file: File, size_bytes: int, load: Load) -> None:
        self.written_bytes = 0
        self._file, self._load = file, load
        self._until = 0.0
        self._values = count(1)
        self._last: dict[int, int] = {}
        """Offset -> the value that was written there last."""
        # Random writes skip every other place: on so small a disk, they would merge otherwise.
        offsets = list(range(0, size_bytes, load.size_bytes * (2 if load.is_random else 1)))
        if load.is_random:
            Random(0).shuffle(offsets)
        # Each writer has its own places, so the order of overlapping writes is never in doubt.
        self._idle = [cycle(offsets[first :: load.depth]) for first in range(load.depth)]

    def work(self, nursery: trio.Nursery, seconds: float) -> None:
        """Issue writes for so long from now, in tasks of a nursery."""
        self._until = trio.current_time() + seconds
        while self._idle:
            nursery.start_soon(self._write, self._idle.pop())

    def _data(self, value: int) -> bytes:
        return value.to_bytes(8) * (self._load.size_bytes // 8)

    async def _write(self, offsets: cycle[int]) -> None:
        while trio.current_time() < self._until:
            offset = next(offsets)
            self._last[offset] = value = next(self._values)
            await self._file.write(offset, self._data(value))
            self.written_bytes += self._load.size_bytes
        self._idle.append(offsets)

    async def check(self) -> None:
        """Flush, read back all that was written, and close the disk."""
        await self._file.fsync()
        offsets = range(0, await self._file.size(), MIB)
        found = b"".join([await self._file.read(offset, MIB) for offset in offsets])
        lost = [at for at, n in self._last.items() if not found.startswith(self._data(n), at)]
        assert not lost, f"the neighbour has lost {len(lost)} writes, one at {lost[0]}"
        await self._file.close()


@asynccontextmanager
async def beside(faults: Tolerated, mounts: Sequence[SimMount], seed: int) -> AsyncIterator[None]:
    """Make the drives slow in the block, and have each fault meet a busy neighbour."""
    rng = Random(f"neighbour {seed}")
    mount, kind = rng.choice(mounts), rng.choice(list(LOADS))
    neighbour = Neighbour(await full_disk(mount, "busy.raw", SEED_BYTES), SEED_BYTES, LOADS[kind])

    async def get_busy() -> None:
        mount.say(f"a neighbour gets busy: {kind}")
        neighbour.work(nursery, LEAD_S + OVERLAP_S)
        await trio.sleep(LEAD_S)

    set_drives(faults.world, SLOW_DRIVE)
    async with trio.open_nursery() as nursery:
        faults.before_each = get_busy
        yield
    set_drives(faults.world, None)
    await neighbour.check()
