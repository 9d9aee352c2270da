"""A cold pool in the simulated world: stored packs, and what must hold for their shards."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import count

import pytest
import trio

from sheepfs.core.cold_records import ColdPoolRecord
from sheepfs.core.errors import SheepError
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import NodeWish, RecoveryRecord
from sheepfs.core.stripe_placement import is_writable, nodes_in
from sim.machine import HOST, KilledError
from sim.network import SimClock
from sim.world import POLL_S, World, determined
from storaged import daemon
from storaged.cold.pack_format import encode_shard, pack_id
from storaged.cold.shards import ShardName
from storaged.store.disk import read_if_good
from storaged.store.format import cluster_hash
from unit.storaged.cold.samples import opened, packed, text

POOL = 129
OUT_AFTER_S = 8.0


@cache
def _sample(code):
    return opened(packed({block: text(block) for block in range(0, 24, 4)}, code))


class ColdPool:
    """`named`: (pg, pack) -> the files of each pack that was reported as stored."""

    def __init__(self, world, code):
        self.world, self.code = world, code
        self.services = {}
        self.named = {}
        self.rotten = set()
        self._numbers = count(1)

    def set(self, key, record):
        self.world.etcd.commit(Transaction([], [Put(key, record.encode())]))

    def wish(self, node, **wishes):
        number = self.id_of(node)
        self.set(self.world.keys.wish(number), NodeWish(number, **wishes))

    @property
    def stripes(self):
        found = self.world.map()
        return found.cold[POOL].stripes if found and found.cold else ()

    def id_of(self, node):
        nodes = self.world.map().nodes.values()
        return max(each.id for each in nodes if each.address.startswith(f"{node.name}:"))

    def node_of(self, number):
        """Return the machine that has a node's disk; None if that was replaced."""
        address = self.world.map().nodes[number].address
        (node,) = (each for each in self.world.nodes if address.startswith(f"{each.name}:"))
        return None if number in self.world.gone else node

    def in_slot(self, index, pg=0):
        return self.node_of(self.stripes[pg].slots[index].node)

    def spare(self, pg=0):
        return next(n for n in self.world.nodes if self.id_of(n) not in self.stripes[pg].nodes)

    def new_pack(self):
        pack, payloads = _sample(self.code)
        origin = pack.origin._replace(cluster=cluster_hash(self.world.map().cluster))
        pack = replace(pack, id=pack_id(POOL, 3, next(self._numbers)), origin=origin)
        return pack.id, [encode_shard(pack, *each) for each in enumerate(payloads)]

    async def store(self, node, pg=0):
        """Have a node store a new pack. Raises SheepError."""
        pack, files = self.new_pack()
        await self.services[node.name].shards.client.store_pack(pg, pack, files)
        self.named[pg, pack] = files
        return pack

    async def keep_storing(self):
        while True:
            node, pg = self.world.rng.choice(self.world.nodes), self.world.rng.choice((0, 1))
            services = self.services[node.name]
            if node.is_up and services.replica.gate.map.cold:
                with suppress(RuntimeError):  # Its process is ending.
                    services.replica.requests.nursery.start_soon(self._try_to_store, node, pg)
            await trio.sleep(self.world.rng.expovariate(2))

    async def _try_to_store(self, node, pg):
        HOST.set(node.host)
        with suppress(SheepError, KilledError):
            await self.store(node, pg)

    def rot(self, node, name):
        node.disk.rot(name.path, len(self.named[name.pg, name.pack][name.slot]) - 1)
        self.rotten.add(name)

    def has(self, node, name):
        return read_if_good(node.disk, name.path) == self.named[name.pg, name.pack][name.slot]

    def lacking(self):
        """Return the shards that the map says a disk has, and that it lacks."""
        return {
            name
            for pg, pack in self.named
            for index, slot in enumerate(self.stripes[pg].slots)
            if slot.holder in self.world.map().nodes and (node := self.node_of(slot.holder))
            if not self.has(node, name := ShardName(pg, pack, index))
        }

    def strays(self):
        return [
            (node.name, name.path)
            for node in self.world.nodes
            for paths in [set(node.disk.paths())]
            for pg, pack in self.named
            for index, slot in enumerate(self.stripes[pg].slots)
            if (name := ShardName(pg, pack, index)).path in paths and slot.node != self.id_of(node)
        ]

    async def watch(self):
        while True:
            await trio.sleep(0.5)
            assert self.lacking() <= self.rotten

    def is_whole(self):
        found = self.world.map()
        return bool(self.stripes) and all(
            is_writable(stripe, found.cold[POOL].code, nodes_in(found))
            and all(self.node_of(node) and self.node_of(node).is_up for node in stripe.nodes)
            for stripe in self.stripes
        )

    async def until(self, condition, seconds=60):
        with trio.move_on_after(seconds):
            while not condition():
                await trio.sleep(POLL_S)
            return
        waits = {name: each.shards.waits() for name, each in self.services.items()}
        raise AssertionError(f"{self.stripes}, {waits}, {self.lacking()=}, {self.strays()=}")

    async def settled(self):
        """Wait until each shard is on its slot's node, and on no other."""
        await self.until(lambda: self.is_whole() and not self.lacking() and not self.strays())


def with_cold_pool(story, code="2+1", nodes=4, seed=0, groups=2):
    world = World(seed, nodes=nodes, harsh=False)
    world.pg_count, world.scrub_every_s = groups, 0.0
    cold = ColdPool(world, code)

    class Services(daemon.Services):
        def start(self, nursery):
            cold.services[HOST.get().name] = self
            super().start(nursery)

    def is_known():
        maps = [each.replica.gate.map for each in cold.services.values()]
        return cold.is_whole() and all(each.epoch == world.map().epoch for each in maps)

    async def main():
        with trio.fail_after(600):
            async with world.running(), trio.open_nursery() as nursery:
                await world.wait_nodes()
                cold.set(world.keys.setting("recovery"), RecoveryRecord(out_after_s=OUT_AFTER_S))
                cold.set(f"{world.keys.cold_pools}{POOL}", ColdPoolRecord(POOL, code))
                await cold.until(is_known)
                await trio.sleep(1)
                nursery.start_soon(cold.watch)
                await story(world, cold)
                nursery.cancel_scope.cancel()

    with pytest.MonkeyPatch.context() as patch, determined(world, seed):
        patch.setattr(daemon, "Services", Services)
        trio.run(main, clock=SimClock(world.network))
