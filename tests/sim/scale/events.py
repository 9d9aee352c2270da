"""A cluster starts, idles, has a disk opened, loses a node and gains one."""

from __future__ import annotations

import gc
import math
import resource
import time
from unittest.mock import patch

import trio

from sheepfs.cluster.connecting import join
from sheepfs.core.clustermap import NodeState
from sheepfs.core.records import RecoveryRecord
from sheepfs.runtime.callbacks import completion
from sim.machine import HOST
from sim.network import SimClock
from sim.scale.etcd import ETCD, LargeServer, MeteredEtcd
from sim.scale.meter import Meter
from sim.scale.shortcuts import REGISTERED_S, orderly_start, shared_maps
from sim.world import CLUSTER, DEADLINE_S, PORT, SimNode, World, determined
from storaged.leader import rooms

GROUPS_PER_NODE = 16
COPIES = 3
TIMED_NODES = 8
OUT_AFTER_S = 3.0
QUIET_S = 2.0
"""An event is over when the cluster is whole, and the map has not changed for so long."""
STARTED_S = REGISTERED_S + 8
CLIENT = "client"
DISK = "vm.raw"


class LargeWorld(World):
    """With the product's timeouts, but for `OUT_AFTER_S`."""

    def __init__(self, nodes, progress):
        super().__init__(0, nodes, harsh=False)
        self.knobs.clear()
        self.pg_count = GROUPS_PER_NODE * nodes
        self.out_after_s, self.scrub_every_s = OUT_AFTER_S, 0.0
        self.parallel = RecoveryRecord().parallel
        # No stream is ever held up, and each host that starts or ends would visit them all.
        self.network.retry = lambda: None
        self.meter = Meter()
        self.etcd = LargeServer(self.meter)
        spread = range(2, nodes + 1, math.ceil(nodes / TIMED_NODES))
        self.timed = {CLIENT, "n1", *(f"n{number}" for number in spread)}
        self._progress = progress

    def etcd_client(self, host):
        return MeteredEtcd(self.etcd, host, self._etcd_rng)

    async def story(self, idle_s):
        async with self.running():
            self.nursery.start_soon(self.etcd.run)
            self._progress("start")
            with patch.object(rooms, "ASK_EVERY_S", 2.0), trio.fail_after(DEADLINE_S):
                await self.wait_nodes()
            await self._as_client(_create)
            await self._settle()
            await trio.sleep_until(STARTED_S)
            return {
                "idle": await self._metered("idle", idle_s, trio.lowlevel.checkpoint),
                "open": await self._metered("open", 2, lambda: self._as_client(_open)),
                "death": await self._metered("death", 13, self._death),
                "join": await self._metered("join", 10, self._join),
            }

    async def _metered(self, name, least_s, event):
        """Count for whole seconds, and at least `least_s`, so that sizes can be compared."""
        self._progress(f"{name}, at second {trio.current_time():.0f} of the simulation")
        gc.collect()
        gc.freeze()
        # Between the ticks of periodic tasks.
        await trio.sleep((0.25 - trio.current_time()) % 1)
        began, epoch, leader = trio.current_time(), self.map().epoch, self.leader()
        self.meter.reset()
        subject = await event()
        seconds = max(least_s, math.ceil(trio.current_time() - began))
        await trio.sleep_until(began + seconds)
        assert self.leader() is leader, "the leader has changed"
        others = [node.name for node in self.nodes if node not in (leader, subject)]
        roles = {
            "node": others,
            "busiest node": [max(others, key=lambda host: self.meter.messages[host].total())],
            "leader": [leader.name],
            "etcd": [ETCD],
            **({"client": [CLIENT]} if name == "open" else {}),
            **({"new node": [subject.name]} if name == "join" else {}),
        }
        costs = {
            role: self.meter.mean(hosts, {ETCD, *self.timed}.intersection(hosts))
            for role, hosts in roles.items()
        }
        return {"seconds": seconds, "epochs": self.map().epoch - epoch, "costs": costs}

    async def _settle(self):
        epoch, since = 0, 0.0
        with trio.move_on_after(DEADLINE_S):
            while True:
                if self.map().epoch != epoch:
                    epoch, since = self.map().epoch, trio.current_time()
                elif trio.current_time() - since >= QUIET_S and self.is_whole():
                    return
                await trio.sleep(0.5)
        raise AssertionError(f"not at rest after {DEADLINE_S:g} s: {self.lacks()[:500]}")

    async def _as_client(self, work):
        async def run():
            HOST.set(host := self.network.host(CLIENT))
            self.meter.charge(CLIENT)
            store = self.etcd_client(host)
            async with join(store, CLUSTER, CLIENT, stays=True, network=host) as cluster:
                await work(cluster)
                await cluster.close()

        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run)

    async def _join(self):
        self._node_count += 1
        node = SimNode(self, self._node_count + len(self.gone))
        self.nodes.append(node)
        self.timed.add(node.name)
        node.start()
        await self._settle()
        assert self._groups_of(node), "the new node got no group"
        return node

    async def _death(self):
        node = self.nodes.pop(len(self.nodes) // 2)
        node.kept_down += 1
        self._node_count -= 1
        self.gone.add(self._id_of(node))
        await node.kill(power=True)
        with trio.fail_after(DEADLINE_S):
            while self.state_of(node.name) is not NodeState.DOWN:
                await trio.sleep(0.5)
        await self._settle()
        assert not self._groups_of(node), "the dead node's groups were not rebuilt"
        return node

    def _id_of(self, node):
        return next(n.id for n in self.map().nodes.values() if n.address == f"{node.name}:{PORT}")

    def _groups_of(self, node):
        number = self._id_of(node)
        return sum(number in group.sync for group in self.map().pools[COPIES])


async def _create(cluster):
    await cluster.catalog.vdis.create(DISK, 1 << 30, COPIES)
    await cluster.router.wait_pool(COPIES)


async def _open(cluster):
    async with cluster.opened((await cluster.lookup(DISK)).id) as volume:
        await volume.attach()
        await completion(lambda done: volume.write(0, b"w" * 4096, done))
        await completion(volume.flush)


def measure(nodes, idle_s, progress):
    """Return the costs of each event. It takes over the garbage collector of its process."""
    world = LargeWorld(
        nodes, lambda step: progress(f"{nodes} nodes, after {time.process_time():.0f} s: {step}")
    )
    gc.disable()  # Or one host would pay for a walk through the objects of all.
    with (
        determined(world, 0),
        patch.object(trio._core._run, "Instruments", lambda _: world.meter),
        world.meter.on_network(),
        orderly_start(world),
        shared_maps(world.timed),
    ):
        clock = SimClock(world.network)
        events = trio.run(world.story, idle_s, clock=clock)
    return {
        "nodes": nodes,
        "groups": len(world.map().pools[COPIES]),
        "events": events,
        "run_cpu_s": time.process_time(),
        "run_memory_bytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10,
    }
