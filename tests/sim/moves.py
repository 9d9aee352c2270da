"""Seeds in which requesters, holders and whole hosts die during moves, and nobody asks again.

Each move must end by itself, with all data in the wanted pool and every byte right.
"""

import os
from contextlib import asynccontextmanager, contextmanager
from random import Random
from unittest.mock import patch

import trio

from sheepfs.cluster.connecting import join
from sheepfs.cluster.move_room import MoveRoom
from sheepfs.cluster.rewriting import Rewriting
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import OBJECT_SIZE, pool_of_layer
from sheepfs.core.pools import changed_pool
from sheepfs.core.records import VdiRecord
from sheepfs.core.stored_map import stored_layers
from sheepfs.metadata import claims
from sheepfs.replication.object_reader import ObjectReader
from sim.class_moves import classes_of, pools_named_by
from sim.kernel import SimMount
from sim.machine import HOST
from sim.open_files import BLOCK, DISK, close
from sim.world import CLUSTER

NODES = 4
MOVES = 3
OBJECTS = 12
"""More than the first batch of a move."""
BLOCKS = 3
"""The guest writes only to so many at the start of each object."""
ENDS_WITHIN_S = 120.0


def prepare(world):
    world.classes, world.pg_count, world.scrub_every_s = classes_of(NODES), 2, 0.0
    world.knobs[claims, "GIVEN_UP_S"] = 12.0  # Instead of an hour, for a host without power.


async def _until(condition, poll_s=0.01):
    with trio.fail_after(ENDS_WITHIN_S):
        while not condition():
            await trio.sleep(poll_s)


class _Guest:
    """Commits one block at a time. `blocks` has what each offset must hold once it has stopped."""

    def __init__(self, rng):
        self.blocks, self.file, self.commits = {}, None, 0
        self._rng, self._unconfirmed = rng, None
        self._scope, self._turn = trio.CancelScope(), trio.Lock()

    async def commit(self, offset):
        async with self._turn:
            self._unconfirmed, self.blocks[offset] = offset, self._rng.randbytes(BLOCK)
            await self.file.write(offset, self.blocks[offset])
            await self.file.fsync()
            self._unconfirmed = None
            self.commits += 1

    async def start(self, mount):
        self.file = await mount.open(DISK)
        await self.file.lock()
        if self._unconfirmed is not None:  # It may have either contents after the crash.
            await self.commit(self._unconfirmed)
        self._scope = trio.CancelScope()
        mount.world.nursery.start_soon(self._write, self._scope)

    async def _write(self, scope):
        with scope:
            while True:
                # Only in the first half, or the guest would finish the move by its writes.
                index = self._rng.randrange(OBJECTS // 2)
                await trio.sleep(self._rng.choice((0.01, 0.1, 1.0)))
                await self.commit(index * OBJECT_SIZE + self._rng.randrange(BLOCKS) * BLOCK)

    def crash(self):
        self._scope.cancel()
        self.file = None

    async def stop(self):
        async with self._turn:
            self._scope.cancel()
        await close(self.file)
        self.file = None


class _Story:
    """A clone, two mounts, and a `tool` that looks on and never moves anything."""

    def __init__(self, world, tool, outcome):
        self._world, self._tool, self._outcome = world, tool, outcome
        self._rng = Random(f"moves {outcome.seed}")
        self._guest = _Guest(Random(f"guest {outcome.seed}"))
        self._mounts = [SimMount(world, name) for name in "ab"]
        self._template = {}
        self._snapshots = []
        self._step = trio.Event()

    @property
    def _record(self):
        return VdiRecord.decode(self._world.etcd.keys[self._world.keys.vdi(DISK)].value)

    def _say(self, what):
        self._world.history.say("STORY", what)
        self._outcome.report.append(f"  {what}")

    @contextmanager
    def _in_slow_motion(self):
        """Pause before each copy and before the end: such a small move takes only milliseconds."""

        def after_a_pause(step):
            async def paused(*arguments):
                await trio.sleep(self._rng.uniform(0, 0.5))
                self._step.set()
                self._step = trio.Event()
                await step(*arguments)

            return paused

        with (
            patch.object(MoveRoom, "before_copy", after_a_pause(MoveRoom.before_copy)),
            patch.object(Rewriting, "_conclude", after_a_pause(Rewriting._conclude)),
        ):
            yield

    async def _some_time(self):
        """Return in the middle of one of the move's next steps, or after its end."""
        with trio.move_on_after(2):
            for _ in range(self._rng.choice((0, self._rng.randint(1, OBJECTS + 1)))):
                await self._step.wait()
        await trio.sleep(self._rng.uniform(0, self._rng.choice((0.003, 0.02))))

    async def run(self, moves):
        await self._begin()
        with self._in_slow_motion():
            for number in range(moves):
                await self._move(number)
        if self._outcome.seed % 3 == 0:
            await self._append_during_snapshot()
        await self._check_bytes(DISK, self._guest.blocks)
        await self._check_bytes("base.raw", self._template)
        for name in self._snapshots:
            await self._check_bytes(name, self._template, range(OBJECTS // 2, OBJECTS))
        self._outcome.operations = self._guest.commits
        for mount in self._mounts:
            await mount.unmount()

    async def _begin(self):
        copies = self._rng.choice((1, 2, 2, 3))
        base = await self._tool.catalog.vdis.create("base.raw", OBJECTS * OBJECT_SIZE, copies)
        for mount in self._mounts:
            await mount.start()
        file = await self._mounts[0].open("base.raw")
        for offset in range(0, base.size, OBJECT_SIZE):
            self._template[offset] = self._rng.randbytes(BLOCK)
            await file.write(offset, self._template[offset])
        await close(file)
        await self._tool.clone(base.id, DISK)
        self._guest.blocks = dict(self._template)

    def _draw_request(self):
        """Return a method of `Cluster`, its arguments, and the pool that it leads to."""
        record, kind = (
            self._record,
            self._rng.choice(("copies", "copies", "class", "class", "flatten")),
        )
        if kind == "flatten":
            return "flatten", (), record.pool
        if kind == "class" and record.copies <= NODES // 2:
            chosen = self._rng.choice([c for c in ("", "ssd", "hdd") if c != record.device_class])
            return "change_class", (chosen,), changed_pool(record.pool, device_class=chosen)
        possible = (1, 2) if record.device_class else (1, 2, 3)
        copies = self._rng.choice([n for n in possible if n != record.copies])
        return "change_copies", (copies,), changed_pool(record.pool, copies)

    async def _move(self, number):
        rng, guest = self._rng, self._guest
        if rng.random() < 0.6:
            await guest.start(rng.choice(self._mounts))
        method, arguments, pool = self._draw_request()
        state = "running" if guest.file else "idle"
        self._say(f"{method} of the {state} disk, from pool {self._record.pool} to {pool}")
        await self._ask_and_die(method, arguments)
        if guest.file and rng.random() < 0.4:
            self._snapshots.append((await self._tool.snapshot(self._record.id, f"s{number}")).name)
        former = pool_of_layer(self._record.map)
        if guest.file and former != pool and rng.random() < 0.25:
            self._say("the move is cancelled")
            await self._ask_and_die("cancel_move", ())
            # It comes too late if the map has moved.
            assert former == self._record.target_pool or pool_of_layer(self._record.map) == pool
            pool = self._record.target_pool
        await self._strike_holder()
        await _until(lambda: not self._record.has_move, 0.2)
        if guest.file:
            await guest.stop()
        await self._world.wait_whole()
        await self._check_place(pool, is_flat=method == "flatten")

    async def _ask_and_die(self, method, arguments):
        """Run a command on a host of its own, and end it soon after its wish is recorded."""
        world, before = self._world, self._record
        host = world.network.host(f"admin{len(world.network.hosts)}")
        waiting, has_ended = trio.CancelScope(), trio.Event()

        async def command():
            HOST.set(host)
            try:
                async with _connected(world, host) as cluster:
                    with waiting:
                        await getattr(cluster, method)(before.id, *arguments)
            except SheepError:
                if host.alive:
                    raise
            has_ended.set()

        def is_recorded():
            if method == "flatten":
                return self._record.is_flattening
            return self._record.target_pool != before.target_pool

        async with trio.open_nursery() as process:
            process.start_soon(command)
            await _until(lambda: is_recorded() or has_ended.is_set(), 0.003)
            await self._some_time()
            how = self._rng.choice(("Ctrl-C", "Ctrl-C", "SIGKILL", "a power cut"))
            self._count_fault(f"the command ends by {how}")
            if how == "Ctrl-C":
                waiting.cancel()
            else:
                host.die(silent=how == "a power cut")
                process.cancel_scope.cancel()

    def _count_fault(self, what):
        self._say(what if self._record.has_move else f"{what}, after the move")
        self._outcome.faults += self._record.has_move

    def _mover(self):
        """Return the mount that works on the move just now, if any."""
        for mount in self._mounts:
            volume = mount.cluster and mount.cluster.volumes.get(self._record.id)
            if volume and volume.attached and volume._rewrites:
                return mount
        return None

    async def _strike_holder(self):
        await _until(lambda: self._mover() or not self._record.has_move, 0.03)
        if (mount := self._mover()) is None:
            return
        (other,) = (each for each in self._mounts if each is not mount)
        await self._some_time()
        how = self._rng.choice(("is killed", "is replaced", "loses power", "yields to a VM"))
        self._count_fault(f"the holder {how}")
        if how == "loses power":
            await self._cut_power(mount, other)
        elif how == "yields to a VM":
            if self._guest.file:
                await self._guest.stop()
            with trio.fail_after(10):
                await self._guest.start(other)
        else:
            mount.kill() if how == "is killed" else await mount.leave()
            await mount.start(self._rng.choice((0, 1, 6)))

    async def _cut_power(self, mount, other):
        """A mount, its VM and a node end together. The VM starts again on the other host."""
        had_guest, lock = bool(self._guest.file), self._world.keys.lock(self._record.id)
        self._guest.crash()
        mount.host.die(silent=True)
        mount.reboot()
        await self._rng.choice(self._world.nodes).kill(power=True)
        await _until(lambda: lock not in self._world.etcd.keys, 0.2)
        if had_guest:
            await self._guest.start(other)
        await mount.start()

    async def _append_during_snapshot(self):
        self._say("the file grows during a snapshot, and then its mount is killed")
        mount, guest = self._mounts[0], self._guest
        await guest.start(mount)
        size = self._record.size
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._tool.snapshot, self._record.id, "growing")
            key = self._world.keys.snapshot(self._record.id, "growing")
            while key not in self._world.etcd.keys:
                await guest.commit(size)
                size += BLOCK
            mount.kill()
            nursery.cancel_scope.cancel()
        await mount.start()
        assert await guest.file.size() == size
        for offset in range(OBJECTS * OBJECT_SIZE, size, BLOCK):
            assert await guest.file.read(offset, BLOCK) == guest.blocks[offset]
        await guest.stop()

    async def _check_place(self, pool, *, is_flat):
        record, tool = self._record, self._tool
        await tool.router.wait_pool(pool)
        assert (record.pool, record.move_problem) == (pool, "")
        assert await pools_named_by(tool, record.id) == {pool}
        if is_flat:
            named = await stored_layers(ObjectReader(tool.router, 0), record.map, record.maps)
            assert named <= await tool.catalog.layers.of_vdi(record.id)

    async def _check_bytes(self, name, blocks, indexes=range(OBJECTS)):
        async with await self._mounts[1].open(name, os.O_RDONLY) as file:
            for start in (index * OBJECT_SIZE for index in indexes):
                # One block more than the guest writes, which must have stayed a hole.
                offsets = range(start, start + (BLOCKS + 1) * BLOCK, BLOCK)
                expected = b"".join(blocks.get(offset, bytes(BLOCK)) for offset in offsets)
                assert await file.read(start, len(expected)) == expected, f"{name} at {start}"


@asynccontextmanager
async def _connected(world, host):
    async with join(world.etcd_client(host), CLUSTER, host.name, network=host) as cluster:
        yield cluster
        await cluster.close()


async def scenario(world, size, outcome):
    """Make `size.faults` moves, and interrupt each of them up to three times."""
    async with world.running():
        await world.wait_nodes()
        await world.age()
        HOST.set(host := world.network.host("tool"))
        async with _connected(world, host) as tool:
            await _Story(world, tool, outcome).run(size.faults)
