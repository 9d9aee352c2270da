"""A small cluster with a cold pool and a mount, for scripted stories about packs."""

from __future__ import annotations

from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from random import Random

import pytest
import trio

from sheepfs.cluster.connecting import join
from sheepfs.core.cold_records import NO_POOL, ColdPoolRecord, PackingRecord
from sheepfs.core.cold_records import ColdPolicy as Policy
from sheepfs.core.errors import RetryableError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, is_map_object
from sheepfs.core.records import RecoveryRecord
from sheepfs.runtime.callbacks import OperationError, completion, read_bytes
from sheepfs.runtime.tasks import plain_errors
from sim.machine import HOST
from sim.network import SimClock
from sim.packing import POOLS, Packing
from sim.stored_blocks import data_blocks
from sim.stories import MIB, change
from sim.world import CLUSTER, POLL_S, SimNode, World, determined, down
from storaged.cold import group_pass
from storaged.store.store import Store

POOL = POOLS[0]
GROUP = (3, 0)
"""The only one."""
DISK = "v.raw"
BLOCKS = 16
OUT_AFTER_S = 5.0


def noise(seed, blocks=1):
    return Random(seed).randbytes(blocks * BLOCK_SIZE)


class Stop:
    """A place in the code at which some nodes wait."""

    def __init__(self):
        self.is_reached = False
        self.lifted = trio.Event()

    async def wait(self):
        self.is_reached = True
        await self.lifted.wait()


class PackedCluster(Packing):
    """Nothing is packed until a story says so. `content`: VDI -> what it must read as."""

    def __init__(self, world, code):
        super().__init__(world, 0, (code,))
        self.mount = None
        self.content = {}

    # -- the operator -------------------------------------------------------------------------

    def set_packing(self, *, paused=False):
        self.set(self.world.keys.setting("packing"), PackingRecord(paused))

    def set_recovery(self, *, paused=False, out_after_s=OUT_AFTER_S):
        record = RecoveryRecord(out_after_s=out_after_s, paused=paused, peer_wait_s=OUT_AFTER_S)
        self.set(self.world.keys.setting("recovery"), record)

    async def pause_packing(self):
        self.set_packing(paused=True)
        await trio.sleep(1)

    async def set_policy(self, pool=POOL, name=DISK):
        vdi = (await self.mount.lookup(name)).id
        self.set(self.world.keys.cold_policy(vdi), Policy(pool, after_s=0.0))

    async def pack(self, name=DISK):
        await self.set_policy(POOL, name)
        await self.until_packed()

    async def until_packed(self):
        await self.until("all is packed", lambda: not any(map(self.hot_blocks, self.members)))
        await trio.sleep(1)

    async def unpack(self):
        await self.set_policy(NO_POOL)
        await self.until("all is unpacked", lambda: not any(map(self.packs_at, self.members)))

    # -- the guest ----------------------------------------------------------------------------

    async def create(self, name=DISK, blocks=BLOCKS):
        await self.mount.catalog.vdis.create(name, 4 * MIB, 3)
        self.content[name] = bytearray()
        await self.write(0, noise(name, blocks), name)

    async def write(self, offset, data, name=DISK):
        await change(self.mount, name, offset, data)
        self.content[name][offset : offset + len(data)] = data

    @asynccontextmanager
    async def attached(self, name=DISK):
        async with self.mount.opened((await self.mount.lookup(name)).id) as volume:
            await volume.attach()
            yield volume

    async def write_to(self, volume, offset, data):
        await completion(lambda done: volume.write(offset, data, done))
        await completion(volume.flush)
        self.content[DISK][offset : offset + len(data)] = data

    async def check_reads(self):
        for name, content in self.content.items():
            with within(30, f"reading {name}"):
                async with self.mount.opened((await self.mount.lookup(name)).id) as volume:
                    is_right = await read_bytes(volume, 0, len(content)) == content
            assert is_right, f"{name} has wrong bytes"

    # -- the nodes ----------------------------------------------------------------------------

    @property
    def group(self):
        return self.world.map().pools[GROUP[0]][GROUP[1]]

    @property
    def members(self):
        """The machines of the `sync` members; the first one packs."""
        return [self.node_of(number) for number in self.group.sync]

    @property
    def slots(self):
        return self.world.map().cold[POOL].stripes[0].slots

    def in_slot(self, index):
        return self.node_of(self.slots[index].node)

    def at(self, node):
        return self.services[node.name]

    def id_of(self, node):
        return self.at(node).replica.gate.node

    def objects(self, node):
        infos = self.at(node).replica.store.list(*GROUP)
        return sorted(info.oid for info in infos if not is_map_object(info.oid))

    def packs_at(self, node):
        return set(self.at(node).replica.store.groups.packs(*GROUP))

    def hot_blocks(self, node):
        """Count the blocks of data that a node stores for its data objects."""
        store = self.at(node).replica.store
        if store._segments._state.may_have_retired or store._segments._sweeper.is_running:
            return len(data_blocks(node.disk))  # Slow, but it sees blocks without an owner.
        return sum(store.get(oid).blocks for oid in self.objects(node))

    def cold_blocks(self):
        """Count the blocks of all shards, with their headers."""
        disks = [node.disk for node in self.world.nodes if node.disk.exists("packs")]
        return sum(len(disk.blocks_of(path)) for disk in disks for path in disk.paths("packs"))

    async def on(self, node, work, *arguments):
        """Do something as a part of a node's daemon."""
        token = HOST.set(node.host)
        try:
            return await work(*arguments)
        finally:
            HOST.reset(token)

    async def take_census(self, node):
        with suppress(RetryableError):
            await self.on(node, self.at(node).tiering.census.take, GROUP)

    async def check_copies(self):
        """Each `sync` member can supply the only data object by itself: a mount asks just one."""
        content = self.content[DISK]
        for node in self.members:
            replica, (oid,) = self.at(node).replica, self.objects(node)
            read = Store.read
            try:
                data = await self.on(node, replica.local.packs.read, read, oid, 0, len(content))
            except SheepError as error:
                raise AssertionError(f"a sync member has lost data: {error!r}") from error
            is_right = data == content
            assert is_right, f"{node.name} has wrong bytes"

    @asynccontextmanager
    async def without(self, *nodes, cleanly=False):
        """Cut nodes' power, or stop them, for the block; it begins when they are voted out."""
        with down(*nodes):
            for node in nodes:
                await (node.stop() if cleanly else node.kill(power=True))
            await self.until("they are voted out", lambda: not {*nodes} & {*self.members})
            yield

    async def until_given_up(self):
        await self.until("nobody is expected back", lambda: not self.group.away)

    @contextmanager
    def stopping(self, owner, name, *nodes, after=False):
        """Have nodes wait before or after each call of a method, until the block ends."""
        stop, method, hosts = Stop(), getattr(owner, name), [node.host for node in nodes]

        async def stopped(*arguments, **named):
            if HOST.get() in hosts and not after:
                await stop.wait()
            result = await method(*arguments, **named)
            if HOST.get() in hosts and after:
                await stop.wait()
            return result

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, name, stopped)
            yield stop
        stop.lifted.set()

    async def until_reached(self, stop):
        await self.until("a node comes to its stop", lambda: stop.is_reached)

    async def until(self, what, condition, seconds=60):
        with within(seconds, f"waiting until {what}"):
            while not condition():
                await trio.sleep(POLL_S)


@contextmanager
def within(seconds, what):
    with trio.move_on_after(seconds) as scope:
        yield
    assert not scope.cancelled_caught, f"{what} takes over {seconds:g} s"


def with_packs(story, code="2+1", nodes=3, zones=""):
    """Run a story, with the oracles of `Packing`, on a cluster that has one VDI with data.

    Args:
        zones: a letter for each node; by default each is a zone of its own.
    """
    world = World(0, nodes=nodes, harsh=False)
    world.pg_count, world.scrub_every_s = 1, 0.0
    world.knobs.clear()
    cold = PackedCluster(world, code)
    start = SimNode.start

    def start_in_zone(node):
        node._options = replace(node._options, zone=zones[int(node.name[1:]) - 1])
        start(node)

    async def tell():
        cold.set_recovery()
        cold.set(world.keys.cold_pool(POOL), ColdPoolRecord(POOL, code))
        await cold.create()
        if not zones:
            await world.wait_whole()
        await story(world, cold)
        await cold.mount.close()

    async def main():
        async with world.running():
            await world.wait_nodes()
            host = world.network.host("mount")
            HOST.set(host)
            async with join(world.etcd_client(host), CLUSTER, "mount", network=host) as cold.mount:
                try:
                    with plain_errors(), within(300, "the story"):
                        await tell()
                except AssertionError as problem:
                    world.fail(problem)
                except OperationError as error:
                    world.fail(AssertionError(f"the guest gets an error: {error}"))

    with pytest.MonkeyPatch.context() as patch, determined(world, 0), cold.installed():
        if zones:
            patch.setattr(SimNode, "start", start_in_zone)
        with pytest.MonkeyPatch.context() as knobs:
            knobs.setattr(group_pass, "LEAST_BLOCKS", 4)
            knobs.setattr(group_pass, "BATCH", 32)
            knobs.setattr(group_pass, "ALIGN_TIMEOUT_S", 2.0)
            trio.run(main, clock=SimClock(world.network))
    if world.problem:
        raise world.problem


def told(**cluster):
    """Make a test of a story."""

    def make(story):
        def test():
            with_packs(story, **cluster)

        test.__name__, test.__doc__ = story.__name__, story.__doc__
        return test

    return make
