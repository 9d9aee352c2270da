"""One seed, from start to verdict."""

from __future__ import annotations

import logging
import random
import signal
import time
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial

import trio

from sheepfs.cluster.connecting import join
from sheepfs.core import heartbeat, map_log
from sheepfs.net import router
from sheepfs.runtime.callbacks import completion
from sheepfs.volume import vdimap
from sim import class_moves, hangs, lanes, neighbour, segment_stores, splits, stat_checks
from sim.clients import OBJECT_SECTORS, Shelf, SimClient
from sim.faults import Faults
from sim.kernel import SimMount
from sim.machine import HOST
from sim.network import SimClock
from sim.packing import Packing
from sim.planted import planted
from sim.registers import SECTOR
from sim.registers import Volume as Model
from sim.tolerated import Tolerated
from sim.truth.watch import HealthWatch
from sim.verdict import check
from sim.vm import Visitor, Vm
from sim.world import CLUSTER, HistoryLog, ScrubWatch, World, determined

LIMIT_S = 1000.0
"""Of simulated time."""
_LIMITS = {
    signal.SIGPROF: (signal.ITIMER_PROF, 400.0),
    signal.SIGALRM: (signal.ITIMER_REAL, 1500.0),
}
"""Seconds of the processor, and of the clock, for a seed that takes about five."""


Weights = tuple[float, float, float, float]
NO_FAMILIES: Weights = (0.0, 0.0, 0.0, 0.0)
"""No client makes a snapshot or a clone."""
PAUSE_S = 0.15
"""Mean time between two operations of a virtual machine."""
LIMITED_IOPS = 100
"""Of the second disk. Its single requests stay below this, and its longer bursts have to wait."""


class TooSlow(BaseException):
    """Raised out of whatever is running."""


@dataclass
class Outcome:
    """What became of a seed."""

    seed: int
    operations: int
    faults: int
    simulated_s: float
    took_s: float
    problem: str
    """How it failed; empty if it did not."""
    history: list[str]
    packing: Counter[str] = field(default_factory=Counter)
    """How often what happened to packs."""
    stores: Counter[str] = field(default_factory=Counter)
    """Likewise in segment stores and read lanes."""
    report: list[str] = field(default_factory=list)
    """Figures to print."""


@dataclass(frozen=True)
class Size:
    """How much one seed does; 0: as much as is usual."""

    harsh: bool = False
    """Times and networks may be anything, not only what is usual."""
    nodes: int = 0
    faults: int = 0
    clients: int = 3
    operations: int = 2000
    """The last two are those of the harsh seeds; of others, they follow from the faults."""
    left_out: tuple[str, ...] = ()
    """Names of faults that do not happen."""
    only: tuple[str, ...] = ()
    """Names of those that do, if not all."""
    bug: str = ""
    """Name of a planted one."""
    has_write_cache: bool = True
    has_lanes: bool = False
    """Mounts and nodes use the read lane (lanes.py)."""
    draws_sizes: bool = False
    """Segment stores may be too small for a full object."""
    packs: bool = False
    splits: bool = False
    """Groups split in every seed, not only in half of them."""
    has_neighbour: bool = False
    """Drives are slow, and a further disk is busy (neighbour.py)."""
    has_classes: bool = False
    """There are SSDs and hard disks, and the disks move between them (class_moves.py)."""
    watches_scrubs: bool = True
    """Whether it fails if scrubbing finds what it should not."""
    watches_health: bool = False
    """Whether it fails if health hides missing copies or a waiting guest (truth/)."""
    runs: int = 100
    """Of an ageing seed's hourly schedule."""
    peers: int = 0
    """How many nodes a program watches. If given, idle links close soon, and etcd has deltas."""

    def of(self, seed: int) -> Size:
        """Return what a seed does."""
        counts = (3, 4, 4, 4, 5) if self.has_classes else (3, 3, 3, 4, 5)
        usual = (5, 20) if self.harsh else (random.Random(f"nodes {seed}").choice(counts), 2)
        return replace(self, nodes=self.nodes or usual[0], faults=self.faults or usual[1])


Main = Callable[[World, Size, Outcome], Awaitable[None]]
"""What a seed does, and finds out at its end. Raises AssertionError."""


def _world_of(seed: int, size: Size) -> World:
    world = World(seed, size.nodes, harsh=size.harsh)
    world.has_write_cache = size.has_write_cache
    if not size.harsh:
        # Each take-over would read the map in 1,024 requests, for disks that fill one page.
        del world.knobs[vdimap, "PAGES_PER_LOAD"]
    if size.peers:
        world.knobs[heartbeat, "PEERS"] = size.peers
        world.knobs[router, "IDLE_S"] = 2.0
        world.knobs |= {(map_log, "MAX_WHOLE_ROWS"): 8, (map_log, "PART_BYTES"): 250}
    if size.has_classes:
        world.classes = class_moves.classes_of(size.nodes)
    if seed % 3 == 2:
        world.narrow_serials = 1 + seed // 3 % 6
    if size.draws_sizes:
        world.sizes, world.cold_share = segment_stores.drawn(seed)
    return world


def run(
    seed: int,
    size: Size,
    scenario: Main,
    prepare: Callable[[World], None] = lambda world: None,
    make_world: Callable[[int, Size], World] = _world_of,
) -> Outcome:
    """Run a seed; `prepare` may overrule what it has drawn."""
    size = size.of(seed)
    length = size.runs / Size.runs
    world = make_world(seed, size)
    prepare(world)
    handlers = [HistoryLog(world.history), *[ScrubWatch(world)] * size.watches_scrubs]
    root = logging.getLogger()
    level = root.level
    for handler in handlers:
        root.addHandler(handler)
    root.setLevel(logging.INFO)
    began = time.process_time()
    outcome = Outcome(seed, 0, 0, 0.0, 0.0, "", world.history.lines)
    packing, health = Packing(world, seed), HealthWatch(world, outcome.stores)
    if size.packs:
        scenario = partial(_beside_packing, scenario, packing)

    async def main() -> None:
        start = trio.current_time()
        with trio.fail_after(LIMIT_S * length):
            await scenario(world, size, outcome)
            if world.problem is not None:
                raise world.problem
        outcome.report += _split_pools(world)
        outcome.simulated_s = trio.current_time() - start

    try:
        with (
            _time_limits(length),
            determined(world, seed),
            planted(size.bug),
            segment_stores.counting(outcome.stores),
            lanes.installed(world, outcome.stores) if size.has_lanes else nullcontext(),
            packing.installed() if size.packs else nullcontext(),
            health.installed() if size.watches_health else nullcontext(),
        ):
            trio.run(main, clock=SimClock(world.network))
    except BaseException as error:
        if isinstance(error, KeyboardInterrupt):
            raise
        outcome.problem = "".join(traceback.format_exception(error))
    finally:
        for handler in handlers:
            root.removeHandler(handler)
        root.setLevel(level)
    outcome.took_s = time.process_time() - began
    return outcome


@contextmanager
def _time_limits(length: float) -> Iterator[None]:
    """Raise TooSlow in the block once a limit, multiplied by `length`, has passed."""

    def too_slow(*_: object) -> None:
        raise TooSlow("not done in time: does something go round for ever?")

    former = {number: signal.signal(number, too_slow) for number in _LIMITS}
    for timer, limit_s in _LIMITS.values():
        # More than once: what it is raised in may be code that lets nothing out.
        signal.setitimer(timer, limit_s * length, 1)
    try:
        yield
    finally:
        for number, (timer, _) in _LIMITS.items():
            signal.setitimer(timer, 0)
            signal.signal(number, former[number])


def _split_pools(world: World) -> list[str]:
    if not ((last := world.map()) and last.splits):
        return []
    counts = {pool: len(groups) for pool, groups in last.pools.items()}
    return [f"  {world.pg_count} groups were split into {counts}"]


async def _beside_packing(
    scenario: Main, packing: Packing, world: World, size: Size, outcome: Outcome
) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(packing.run)
        await scenario(world, size, outcome)
        nursery.cancel_scope.cancel()
    outcome.packing = packing.seen()


@asynccontextmanager
async def _running(world: World, count: int, weights: Weights) -> AsyncIterator[Shelf]:
    """Have a cluster with so many volumes; after the block all that was written is there."""
    async with world.running():
        await world.wait_nodes()
        await world.age()
        shelf = Shelf(await _make_volumes(world, count), weights)
        yield shelf
        world.history.say("-", "all operations are done")
        await world.wait_whole()
        world.history.say("-", "the cluster is whole")
        await check(world, shelf)


@asynccontextmanager
async def _mounted(world: World, count: int) -> AsyncIterator[list[SimMount]]:
    mounts = [SimMount(world, f"c{number + 1}", has_bursts=True) for number in range(count)]
    for mount in mounts:
        await mount.start()
    yield mounts
    for mount in mounts:
        await mount.unmount()


async def one_by_one(world: World, size: Size, outcome: Outcome) -> None:
    """One fault at a time: no virtual machine has an error, or waits longer than promised."""
    async with _running(world, 2, NO_FAMILIES) as shelf, _mounted(world, 3) as mounts:
        await world.wait_whole()
        faults = Tolerated(world, outcome.seed, size.left_out, size.only)
        faults.mounts = mounts
        faults.vms = [
            Vm(mounts[:2], number, shelf, faults.deadline, disk)
            for number, disk in enumerate(shelf.models, 1)
        ]
        clients = (*faults.vms, Visitor(mounts[2], 3, shelf, faults.deadline))
        busy = neighbour.beside(faults, mounts, outcome.seed) if size.has_neighbour else None
        async with (
            busy or nullcontext(),
            stat_checks.beside(faults, mounts, outcome.seed),
            trio.open_nursery() as watching,
        ):
            async with trio.open_nursery() as nursery:
                for client in clients:
                    client.pause_s = PAUSE_S
                    nursery.start_soon(client.run)
                    watching.start_soon(client.watch)
                async with (
                    class_moves.beside(faults, shelf, outcome),
                    splits.beside(faults, size, outcome.seed),
                ):
                    await faults.run(size.faults)
                for client in clients:
                    client.stop()
            watching.cancel_scope.cancel()
        outcome.operations = sum(client.done for client in clients)
        outcome.faults = faults.brought


async def harsh(world: World, size: Size, outcome: Outcome) -> None:
    """Faults on top of each other: errors and waits may come, but nothing wrong is read."""
    weights = world.rng.choice((NO_FAMILIES, (1.0, 3.0, 0.7, 0.3)))
    async with (
        _running(world, world.rng.randint(2, 4), weights) as shelf,
        _mounted(world, size.clients) as mounts,
    ):
        clients = [
            SimClient(mount, i + 1, shelf, -(-size.operations // size.clients))
            for i, mount in enumerate(mounts)
        ]
        faults = Faults(world, clients, shelf.models, size.left_out, size.only)
        for client in clients:
            client.pause_s = faults.gap_s * size.faults * size.clients / size.operations
        async with trio.open_nursery() as watching:
            watching.start_soon(hangs.watch, world, clients)
            async with trio.open_nursery() as nursery:
                for client in clients:
                    nursery.start_soon(client.run)
                async with splits.beside(faults, size, outcome.seed):
                    await faults.run(size.faults)
                    world.network.mend_unsound_ways()
            watching.cancel_scope.cancel()
        outcome.operations = sum(client.done for client in clients)
        outcome.faults = faults.brought


async def _make_volumes(world: World, count: int) -> dict[str, Model]:
    host = world.network.host("maker")
    HOST.set(host)
    models = {}
    async with join(world.etcd_client(host), CLUSTER, "maker", network=host) as cluster:
        await class_moves.make_pools(world, cluster)
        for number in range(1, count + 1):
            name = f"v{number}.raw"
            sectors = OBJECT_SECTORS * world.rng.randint(1, 3) - world.rng.choice((0, 8, 3))
            copies = world.rng.choice((2, 3, 3))
            if world.classes and number == 1:
                copies = 2  # So that the smaller class can take it.
            record = await cluster.catalog.vdis.create(name, sectors * SECTOR, copies)
            if number == 2:
                await cluster.limit(record.id, LIMITED_IOPS, None)
            models[name] = Model(record.id, sectors)
            world.history.say("-", f"{name}: {sectors} sectors, {copies} copies")
        for copies in {2, 3}:
            await cluster.catalog.layers.want_pool(copies)
        if not world.harsh:
            # One whose group is its node's alone: nobody else may wait for that one.
            chosen = "hdd" if world.classes else ""
            single = await cluster.catalog.vdis.create("single.raw", SECTOR, 1, device_class=chosen)
            for vdi in (single.id, *(model.number for model in models.values())):
                await cluster.set_user_attribute(vdi, "sheepfs.handover", "on")
                # The first flush of all needs etcd.
                async with cluster.opened(vdi) as volume:
                    await completion(partial(volume.write, 0, bytes(SECTOR)))
        await cluster.close()
    return models
