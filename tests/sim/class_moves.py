"""Two device classes in a seed: an operator moves the disks between them as each fault strikes."""

from contextlib import asynccontextmanager
from random import Random

import trio

from sheepfs.cluster.connecting import join
from sheepfs.core.device_classes import class_shortfall
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import pool_of_layer
from sheepfs.core.pools import DEVICE_CLASSES, class_of_pool, make_pool
from sheepfs.core.stored_map import stored_entries
from sheepfs.replication.object_reader import ObjectReader
from sim.machine import HOST
from sim.world import CLUSTER, DEADLINE_S, POLL_S


def classes_of(nodes):
    """Return host -> class. With an odd number of nodes, there is one SSD more."""
    return {f"n{number}": "ssd" if number % 2 else "hdd" for number in range(1, nodes + 1)}


def _choices(world, copies):
    """Return the classes that can take a disk, with the empty one unless both can."""
    able = [c for c in DEVICE_CLASSES if not class_shortfall(world.map(), make_pool(copies, c))]
    return able if len(able) == len(DEVICE_CLASSES) else ["", *able]


async def make_pools(world, cluster):
    """Keep an empty disk in each pool that moves use, so that no move changes the cluster map."""
    for copies in (2, 3) if world.classes else ():
        for chosen in sorted({"", *_choices(world, copies)}):
            await cluster.prepare_pool(pool := make_pool(copies, chosen))
            await cluster.catalog.vdis.create(f"pool{pool}.raw", 0, copies, device_class=chosen)


async def pools_named_by(cluster, vdi):
    """Return the pools of a disk's stored map, and of all the data that it names."""
    _, record, _ = await cluster.catalog.vdis.find(vdi)
    entries = stored_entries(ObjectReader(cluster.router, vdi), record.map, record.maps)
    return {pool_of_layer(record.map)} | {pool_of_layer(layer) async for _, layer in entries}


class _Operator:
    """Moves disks from a host of its own, and repeats a move until it has succeeded."""

    def __init__(self, world, disks, seed):
        self._world, self._disks, self._rng = world, disks, Random(f"classes {seed}")
        self._host = world.network.host("mover")
        self._asked = trio.Event()
        self.is_busy = False
        self.moves = self.repeated = 0

    async def begin(self):
        """Start moving all disks, and return at some moment of that."""
        await self.finish()
        self.is_busy = True
        self._asked.set()
        await trio.sleep(self._some_time())

    async def finish(self):
        with trio.fail_after(DEADLINE_S):
            while self.is_busy:
                await trio.sleep(POLL_S)

    def _some_time(self):
        return self._rng.uniform(0, self._rng.choice((0.03, 0.1, 0.3)))

    async def run(self, task_status=trio.TASK_STATUS_IGNORED):
        HOST.set(host := self._host)
        async with join(self._world.etcd_client(host), CLUSTER, "mover", network=host) as cluster:
            records = [(await cluster.catalog.vdis.get(name))[0] for name in self._disks]
            choices = {each.id: _choices(self._world, each.copies) for each in records}
            task_status.started()
            while True:
                await self._asked.wait()
                self._asked = trio.Event()
                async with trio.open_nursery() as nursery:
                    for record in records:
                        if len(turns := choices[record.id]) > 1:
                            turns.reverse()
                            nursery.start_soon(self._move, cluster, record, turns[0])
                self.is_busy = False

    async def _move(self, cluster, record, chosen):
        say, pool = self._world.history.say, make_pool(record.copies, chosen)
        patience_s = self._some_time() if self._rng.random() < 0.25 else DEADLINE_S
        while True:
            say("mover", f"move disk {record.id} to pool {pool}")
            try:
                with trio.move_on_after(patience_s):  # As with Ctrl-C.
                    await cluster.change_class(record.id, chosen)
                    assert await pools_named_by(cluster, record.id) == {pool}
                    break
            except SheepError as error:
                say("mover", f"the move of disk {record.id} has failed: {error!r}")
            self.repeated += 1
            patience_s = DEADLINE_S
            await trio.sleep(1)
        say("mover", f"disk {record.id} is in pool {pool}")
        self.moves += 1


@asynccontextmanager
async def beside(faults, shelf, outcome):
    """Move the disks before the block, and again at each of its faults."""
    world, prepare = faults.world, faults.before_each
    if not world.classes:
        yield
        return
    operator = _Operator(world, list(shelf.models), outcome.seed)

    async def before_each():
        await operator.finish()
        if prepare:
            await prepare()
        await operator.begin()

    faults.before_each = before_each
    async with trio.open_nursery() as nursery:
        await nursery.start(operator.run)
        await operator.begin()
        yield
        await operator.finish()
        nursery.cancel_scope.cancel()
    assert operator.moves
    await world.wait_whole()
    found = world.map()
    for pool, groups in found.pools.items():
        members = {node for group in groups for node in group.members}
        assert members <= found.of_class(class_of_pool(pool)), f"pool {pool} has left its class"
    outcome.report.append(f"  {operator.moves} moves between classes, {operator.repeated} retries")
