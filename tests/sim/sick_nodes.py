"""Faults that make a node slow or partly unreachable, and a VM that writes through them."""

from __future__ import annotations

from contextlib import asynccontextmanager

import trio

from sheepfs.cluster.connecting import join
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import Patience, RecoveryRecord
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import completion
from sim.machine import HOST
from sim.stories import MIB, change, cut_off, tell, write
from sim.world import CLUSTER, POLL_S

OBJECTS = 4


class Vm:
    """Commits five times a second on a mount of its own."""

    def __init__(self, world, cluster):
        self.world, self.cluster = world, cluster
        self.times = []
        self.verdicts = []
        """Each change of the set of sick nodes, by host."""

    async def commit(self, volume):
        while True:
            began = trio.current_time()
            await write(volume, len(self.times) % OBJECTS * 4 * MIB, b"c" * 16384)
            await completion(volume.flush)
            self.times.append(trio.current_time() - began)
            if self.sick != (self.verdicts or [set()])[-1]:
                self.verdicts.append(self.sick)
            await trio.sleep(0.2)

    @property
    def sick(self):
        found = self.world.map()
        return {found.nodes[node].address.partition(":")[0] for node in found.sick}

    async def is_fast(self):
        await trio.sleep(5)
        return max(self.times[-12:]) < 0.05

    async def complaints(self):
        links = list(self.cluster.router.links.values())
        return [line for link in links for line in (await link.call_json(Op.STATUS))["complaints"]]


def change_setting(world, name, record):
    world.etcd.commit(Transaction([], [Put(world.keys.setting(name), record.encode())]))


def with_vm(story, nodes=3, copies=(3,), out_after_s=600.0):
    @asynccontextmanager
    async def running(world, cluster):
        for count in copies:
            await cluster.catalog.vdis.create(f"v{count}.raw", OBJECTS * 4 * MIB, count)
            for place in range(OBJECTS):
                await change(cluster, f"v{count}.raw", place * 4 * MIB, b"a" * 4096)
        host = world.network.host("vm")
        HOST.set(host)
        async with (
            join(world.etcd_client(host), CLUSTER, "vm", stays=True, network=host) as mount,
            mount.opened((await mount.lookup("v3.raw")).id) as volume,
            trio.open_nursery() as nursery,
        ):
            await volume.attach()
            vm = Vm(world, mount)
            nursery.start_soon(vm.commit, volume)
            assert await vm.is_fast()
            yield vm
            nursery.cancel_scope.cancel()

    async def whole(world, cluster):
        world.network.latency_s, world.network.far = 0.0002, (1.0,)
        world.network._factors.clear()
        change_setting(world, "recovery", RecoveryRecord(out_after_s=out_after_s))
        change_setting(world, "patience", Patience())
        async with running(world, cluster) as vm:
            await story(world, vm)

    tell(whole, 8, nodes, as_it_is=True)


async def until(condition, seconds):
    with trio.fail_after(seconds):
        while not condition():
            await trio.sleep(POLL_S)


def pick(world, role):
    leader = world.leader()
    return (leader if role == "leader" else next(n for n in world.nodes if n is not leader)).name


def links_of(world, name):
    others = [other for other in world.network.hosts if other != name]
    return [way for other in others for way in ((name, other), (other, name))]


def heal(world):
    for table in (world.threads.delay_s, world.network.slow_s, world.network.loss):
        table.clear()
    world.network.repair()


FAULTS = {
    "slow disk": lambda world, name: world.threads.delay_s.update({name: 0.3}),
    "slow link": lambda w, name: w.network.slow_s.update(dict.fromkeys(links_of(w, name), 0.1)),
    "lossy link": lambda w, name: w.network.loss.update(dict.fromkeys(links_of(w, name), 0.15)),
    "cut from the mount": lambda world, name: cut_off(world, "vm", name),
    "small packets from the mount": lambda world, name: world.network.narrow.add(("vm", name)),
}
