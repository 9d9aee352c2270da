"""Faults that no virtual machine notices but by a wait: one at a time, the cluster whole between.

Always holds:
- A fault is over when the cluster is whole again; the next one comes later.
- What is promised for a fault holds for each operation that met it.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from math import inf
from random import Random

import trio

from sheepfs.admin.repair.damage import accept_outdated
from sheepfs.cluster.connecting import join
from sheepfs.core.pools import copies_in
from sheepfs.core.records import RecoveryRecord
from sim.clients import SimClient
from sim.faults import Faults
from sim.kernel import SimMount
from sim.machine import HOST
from sim.promises import MOVING_S, PROMISES, QUIET, Promise, Wait
from sim.vm import Vm, reading_beside
from sim.world import CLUSTER, DEADLINE_S, POLL_S, SimNode, World, down

CALM_S = 1.0
"""All is well for about so long more before the next fault."""
SETTLED_LOOKS = 10


@dataclass
class Trouble:
    """A fault that happened.

    Attributes:
        victim: the only mount that it concerns, if it is one.
        over: when it ended; the cluster may take longer to be whole.
        whole: when all was well again.
        hangs_until: when the last call to etcd ends that it left unanswered. An open may queue
            behind one, so the promise for this fault holds for opens until then.
    """

    promise: Promise
    began: float
    victim: str = ""
    over: float = inf
    whole: float = inf
    hangs_until: float = 0.0


class Tolerated(Faults):
    """Brings one after the other."""

    def __init__(
        self, world: World, seed: int, left_out: Sequence[str], only: Sequence[str]
    ) -> None:
        super().__init__(world, (), {})
        self.vms: Sequence[Vm] = ()
        self.mounts: Sequence[SimMount] = ()
        self.troubles: list[Trouble] = []
        self.before_each: Callable[[], Awaitable[None]] | None = None
        """Prepares the moment at which a fault comes."""
        self._seed = seed
        self._names = only or [name for name in PROMISES if name not in left_out]
        # Nothing is ever lost.
        world.pages_lost = lambda: None
        world.died = lambda node: None

    async def run(self, count: int) -> None:
        """Bring so many, and return when all is well again."""
        await self._whole()
        for turn in range(count):
            name = self._name(self._seed * count + turn)
            if self.before_each:
                await self.before_each()
            self.brought += 1
            trouble = Trouble(PROMISES[name], trio.current_time())
            self.troubles.append(trouble)
            await getattr(self, name)()
            trouble.over = trio.current_time()
            self.say("is over")
            if name in ("stale_directory", "incomplete_directory"):
                await self._accept_single_copies()
            await self._whole()
            trouble.whole = trio.current_time()
            trouble.hangs_until = self.world.etcd.hangs_until
            self.say("all is well")
            await trio.sleep(self.world.rng.expovariate(1 / CALM_S))

    async def _accept_single_copies(self) -> None:
        """Be the operator, for whom a single copy on a node that is behind has to wait.

        All replicated groups must first become whole by themselves.
        """
        world = self.world
        await trio.sleep(3)  # Until then the map may not know of the restart.
        with trio.fail_after(DEADLINE_S):
            while any(
                len(g.sync) < copies_in(n) for n, pool in world.map().pools.items() for g in pool
            ):
                await trio.sleep(POLL_S)
        marks = world.map().unwritten.items()
        if any(copies_in(pool) == 1 and mark.behind for (pool, _), mark in marks):
            self.say("the operator accepts the single copies")
            former = HOST.set(host := world.network.host(f"operator{self.brought}"))
            async with join(world.etcd_client(host), CLUSTER, "operator", network=host) as cluster:
                await accept_outdated(cluster)
                await cluster.close()
            HOST.reset(former)

    def allows_splits(self, count: int) -> bool:
        return all(self._name(self._seed * count + turn) != "sick_mount" for turn in range(count))

    def _name(self, number: int) -> str:
        """Return the name of a fault, counted over all seeds: each comes once before any again."""
        turn, place = divmod(number, len(self._names))
        return Random(turn).sample(self._names, len(self._names))[place]

    async def _whole(self) -> None:
        """Wait until all is well, and stays so: the map may not know yet who has just begun."""
        looks = 0
        while looks < SETTLED_LOOKS:
            await self.world.wait_whole()
            await trio.sleep(POLL_S)
            looks = looks + 1 if self.world.is_whole() else 0

    def deadline(self, client: str, began: float, opening: bool, moving: bool) -> float:
        """Return until when an operation that began then must be done."""
        latest = began + (QUIET.opening if opening else QUIET.io).seconds
        now = trio.current_time()
        for trouble in self.troubles:
            end = max(trouble.whole, trouble.hangs_until) if opening else trouble.whole
            if end < began or trouble.victim not in ("", client):
                continue
            wait: Wait = trouble.promise.opening if opening else trouble.promise.io
            since = max(began, trouble.began)
            if wait.after:
                since = max(since, min(trouble.over, now))
            if moving:
                since += MOVING_S.get(trouble.promise.fault, 0.0)
            latest = max(latest, since + wait.seconds)
        return latest

    def _node(self) -> SimNode:
        """Return any node, the leader as often as not; one with damage, too."""
        rng = self.world.rng
        return (self.world.leader() if rng.random() < 0.5 else None) or rng.choice(self.world.nodes)

    def _losing(self) -> SimNode:
        return self._node()

    def _some_time(self) -> float:
        return self.world.rng.choice((0.3, 3.0, 12.0, 12.0, 30.0))

    def _any_host(self) -> str:
        return self._node().name

    def _victim(self) -> SimClient:
        found = self.world.rng.choice(self.vms)
        self.troubles[-1].victim = found.name
        return found

    # -- faults -----------------------------------------------------------------------------

    async def isolate_node(self) -> None:
        """From everybody, etcd included, for up to a minute; a reader on its host goes with it."""
        async with reading_beside(self.world, self.vms) as reader:
            await self._cut_off(self._node().name, reader, etcd=True)

    async def cut_node_from_storage(self) -> None:
        """From daemons and mounts, but not from etcd."""
        await self._cut_off(self._node().name, etcd=False)

    async def cut_node_one_way(self) -> None:
        """Nothing reaches a node, or nothing that it sends arrives."""
        await self._cut(self._links_of(self._node().name, "is lost"))

    async def cut_mount_from_node(self) -> None:
        """A host with a virtual machine, and one node."""
        await self._cut_between(self.world.rng.choice(self.vms).name, self._node().name)

    async def cut_between_nodes(self) -> None:
        """Two of them."""
        one = self._node()
        other = self.world.rng.choice([node for node in self.world.nodes if node is not one])
        await self._cut_between(one.name, other.name)

    async def _cut_between(self, one: str, other: str) -> None:
        there, back = (one, other), (other, one)
        links = self.world.rng.choice(([there], [back], [there, back]))
        self.say(f"cut {links}")
        await self._cut(links)

    async def _cut(self, links: Sequence[tuple[str, str]]) -> None:
        for link in links:
            self.world.network.cut(*link)
        await trio.sleep(self._some_time())
        self.world.network.repair()

    async def sick_mount(self) -> None:
        """A host with a virtual machine has a bad link: no node is blamed for that."""
        world, name = self.world, self._victim().name

        async def cut_from_several(name: str) -> None:
            nodes = world.rng.sample(world.nodes, world.rng.randint(2, len(world.nodes) - 1))
            self.say(f"cut {name} from {', '.join(node.name for node in nodes)}")
            await self._cut([(name, node.name) for node in nodes])

        before = world.map()
        await world.rng.choice((self.slow_link, self.lossy_link, cut_from_several))(name)
        await trio.sleep(5)
        # A pool that no disk has used yet is retired whatever the mounts do.
        epoch = before.epoch + (world.map().retired != before.retired)
        assert world.map().epoch == epoch, "a sick mount has changed the cluster map"

    async def lose_both_leaders(self) -> None:
        """The host with the leaders of the daemons and of etcd loses power."""
        world = self.world
        node = world.leader() or self._node()
        self.say(f"cut the power of {node.name}, and of etcd's leader")
        with down(node):
            world.etcd.is_down = True
            await node.kill(power=True)
            await trio.sleep(world.rng.uniform(1.0, 2.0))
            world.etcd.elect()
            await trio.sleep(self._some_time())

    async def cut_node_from_etcd(self) -> None:
        """One daemon."""
        await self._cut_off(self._node().name, network=False)

    async def isolate_mount(self) -> None:
        """A host with a virtual machine."""
        await self._cut_off(self._victim().name)

    async def cut_mount_from_etcd(self) -> None:
        """But not from the daemons."""
        await self._cut_off(self._victim().name, network=False)

    async def _cut_off(self, *names: str, etcd: bool = True, network: bool = True) -> None:
        world = self.world
        length_s = world.rng.choice((3.0, 11.0, 15.0, 30.0, 60.0))
        ways = [what for what, is_cut in (("etcd", etcd), ("the others", network)) if is_cut]
        self.say(f"cut {' and '.join(names)} off from {' and '.join(ways)} for {length_s:g} s")
        clients = [world.clients[name] for name in names if etcd and name in world.clients]
        for client in clients:
            client.partition(silent=world.rng.random() < 0.5)
        for name in names if network else ():
            for other in world.network.hosts:
                if other not in names:
                    world.network.cut(name, other)
                    world.network.cut(other, name)
        await trio.sleep(length_s)
        world.network.repair()
        for client in clients:
            client.heal()

    async def fail_read(self) -> None:
        """EIO from one read, as soon as there is one."""
        node = self._node()
        assert node.process is not None
        waiting = node.process.fail_next
        self.say(f"fail a read of {node.name}")
        waiting["pread"] = errno.EIO
        self.world.failed_reads[node.name] += 1
        with trio.move_on_after(self._some_time()):
            while "pread" in waiting:
                await trio.sleep(POLL_S)
        waiting.pop("pread", None)

    async def rot_and_crash(self) -> None:
        """A block rots on a node that ends uncleanly after that."""
        self.world.spoiled = node = self.world.spoiled or self._node()
        await self.rot()
        self.say(f"kill {node.name}")
        with down(node):
            await node.kill(power=self.world.rng.random() < 0.5)
            await trio.sleep(self._some_time())

    async def kill_mount(self) -> None:
        """Processes of mounts are killed, a few times; the next one starts at once."""
        for _ in range(6):
            mount = await self._mount_at_work(self.mounts)
            self.say(f"kill the process of {mount.name}")
            mount.kill()
            await mount.start(self.world.rng.choice((0.0, 0.3)))

    async def replace_mount(self) -> None:
        """Processes of mounts leave in order, a few times, as in an upgrade."""
        for _ in range(6):
            mount = await self._mount_at_work(self.mounts)
            self.say(f"replace the process of {mount.name}")
            await mount.leave()
            await mount.start(self.world.rng.choice((0.0, 0.3)))

    async def restart_mount_late(self) -> None:
        """The next process starts when the lease has long expired."""
        mount = await self._mount_at_work(self.vms[0].mounts)
        self.troubles[-1].victim = mount.name
        self.say(f"{mount.name} has no process for long")
        if self.world.rng.random() < 0.3:
            await mount.leave()
        mount.kill()
        await mount.start(self.world.rng.choice((11.0, 15.0, 30.0)))

    async def _mount_at_work(self, mounts: Sequence[SimMount]) -> SimMount:
        """Wait for some moment, mostly one of the few milliseconds in which a disk moves."""
        rng = self.world.rng
        vm = rng.choice(self.vms)
        await trio.sleep(rng.uniform(0.5, 1.5))
        with trio.move_on_after(1.5):
            for _ in range(rng.randrange(4)):
                await vm.hurry()
        await trio.sleep(rng.expovariate(1 / 0.003))
        return rng.choice((vm.mount, *mounts))

    async def pause_mount(self) -> None:
        """A host with a virtual machine hangs, and gets on."""
        host = self._victim().host
        self.say(f"pause {host.name}")
        host.pause()
        await trio.sleep(self._some_time())
        host.resume()

    async def _back_with_less(self, node: SimNode, what: str, lose: Callable[[], None]) -> None:
        """A stale node crashes alone: if all did, unflushed writes would be lost."""
        if what == "incomplete":
            await self._first_back_with_less(node, lose)
            return
        self.say(f"kill {node.name}; its directory is {what} afterwards")
        with down(node):
            await node.kill(power=False)
            lose()
            await trio.sleep(self._some_time())

    async def _first_back_with_less(self, node: SimNode, lose: Callable[[], None]) -> None:
        """Stop all daemons in good order. The last to stop loses files, and starts first."""
        self.say(f"stop all nodes; {node.name} is back first, its directory is incomplete")
        hosts = self.world.network.hosts
        names = {each.name for each in self.world.nodes}
        mounts = [host for name, host in hosts.items() if name not in names]
        for host in mounts:
            host.pause()  # What only the last node got would really be lost.
        await trio.sleep(1)
        others = [other for other in self.world.nodes if other is not node]
        with down(*others):
            with down(node):
                async with trio.open_nursery() as nursery:
                    for other in others:
                        nursery.start_soon(other.stop)
                await node.stop()
                lose()
            for host in mounts:
                host.resume()
            await trio.sleep(3)

    async def restart_late(self) -> None:
        """Stop all daemons in good order; one starts after the others have stopped waiting."""
        with down(self._node()):
            await self.restart_all()
            await trio.sleep(RecoveryRecord().peer_wait_s + 10)

    async def restart_all(self) -> None:
        """Stop all daemons in good order, together or in turn, and start them."""
        apart_s = self.world.rng.choice((0, 1))
        self.say(f"stop all nodes, {apart_s} s apart")
        with down(*self.world.nodes):
            async with trio.open_nursery() as nursery:
                for node in self.world.nodes:
                    nursery.start_soon(node.stop)
                    await trio.sleep(apart_s)
            await trio.sleep(self._some_time())
