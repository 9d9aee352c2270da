"""What befalls the simulated cluster: faults, each for a while, drawn by the world's seed.

Always holds:
- A loss of power counts as a loss of unflushed data only if it can be one: when nodes were already
  missing, or all go at once. So does the death of the last daemon that has all of a group. Else the
  model expects that nothing is lost.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

import trio

from fakes.drive import Drive
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.records import RecoveryRecord
from sim import damage, segment_damage
from sim.clients import SimClient
from sim.directories import copy_of, put_file, remove_file
from sim.registers import Volume as Model
from sim.world import POLL_S, PORT, SimNode, World, down

ONLY_COPIES = "objects/1/"
"""Where a node keeps objects of which there is one copy: nobody could repair them."""


class Faults:
    """Brings faults, one after the other, some overlapping."""

    def __init__(
        self,
        world: World,
        clients: Sequence[SimClient],
        models: Mapping[str, Model],
        left_out: Sequence[str] = (),
        only: Sequence[str] = (),
    ) -> None:
        """`left_out`: names of faults that do not happen; `only`: of those that do, if not all."""
        self.world = world
        self.clients = clients
        self.models = models
        self.brought = 0
        self._failing = 0
        """Times that all nodes' disks fail at this moment."""
        self._capacities: dict[FaultyDisk, int] = {}
        """Of disks that were filled."""
        self._is_short = False
        """A disk was lost, and what it had is not on as many others yet: no more may be lost."""
        world.pages_lost = self._pages_lost
        world.died = self._died
        rng = world.rng
        self._kinds: list[Callable[[], Awaitable[None]]] = [
            self.kill_node, self.kill_node, self.kill_node_within_a_call, self.cut_power,
            self.pause_node, self.stop_node, self.cut_link, self.isolate, self.slow_disk,
            self.fail_sync, self.fail_read, self.lose_etcd_leader, self.lose_etcd_replies,
            self.compact_etcd,
            self.fail_syncs_of_all, self.cut_from_etcd, self.kill_client, self.pause_client,
            self.cut_power_of_all, self.slow_link, self.replace_disk, self.fill_disk, self.rot,
            self.spoil_write, self.set_clock, self.hang_disk,
            self.stale_directory, self.incomplete_directory, self.clone_node, self.restart_late,
            self.lossy_link, self.narrow_link,
        ]  # fmt: skip
        # Each seed has its own few troubles, so that some are rare and others the rule.
        self._weights = [rng.choice((0, 0, 1, 1, 4)) for _ in self._kinds]
        for place, kind in enumerate(self._kinds):
            if kind.__name__ in left_out or (only and kind.__name__ not in only):
                self._weights[place] = 0
        if not any(self._weights):
            self._weights[0] = 1
        self.gap_s = rng.choice((0.5, 2.0, 5.0))

    async def run(self, count: int) -> None:
        """Bring so many; returns when the last one is over."""
        rng = self.world.rng
        if self._weights[self._kinds.index(self.stale_directory)] and self.world.out_after_s >= 60:
            # It needs a whole cluster, which is rare once faults overlap.
            await trio.sleep(self.gap_s)
            self.brought += 1
            await self.stale_directory()
        async with trio.open_nursery() as nursery:
            while self.brought < count:
                await trio.sleep(rng.expovariate(1 / self.gap_s))
                (kind,) = rng.choices(self._kinds, self._weights)
                self.brought += 1
                nursery.start_soon(kind)

    def allows_splits(self, count: int) -> bool:
        """Return whether the map may change by itself during so many faults."""
        return True

    def say(self, what: str) -> None:
        """Add to the history."""
        self.world.history.say("FAULT", what)

    def _node(self) -> SimNode | None:
        """Return a node that runs and has no damage.

        What was damaged since its last flush, a node that then starts anew cannot know.
        """
        up = [node for node in self.world.nodes if node.is_up and node is not self.world.spoiled]
        up = [] if self._is_short else up
        return self.world.rng.choice(up) if up else None

    def _losing(self) -> SimNode | None:
        """Return a node that may lose what it has not synced; none where one has damage."""
        return None if self.world.spoiled else self._node()

    def _to_spoil(self) -> SimNode | None:
        """Return the one node that may get damage, if all others have good copies now."""
        if not self._may_spoil():
            return None
        if self.world.spoiled is None:
            node = self._node()
            if node is None or node.process is None or node.process.fail_next:
                return None  # One that fails soon starts anew, and then trusts what its disk has.
            self.world.spoiled = node
        return self.world.spoiled

    def _may_spoil(self) -> bool:
        """Return whether each block has a good copy elsewhere: without one it would be lost."""
        return self._failing == 0 and self.world.is_whole()

    def _some_time(self) -> float:
        return self.world.rng.choice((0.1, 1.0, 3.0, 8.0, 15.0))

    # -- nodes ------------------------------------------------------------------------------

    async def kill_node(self) -> None:
        """SIGKILL."""
        if node := self._node():
            self.say(f"kill {node.name}")
            with down(node):
                await node.kill(power=False)
                self._rot_spare_copies([node])
                await trio.sleep(self._some_time())

    async def kill_node_within_a_call(self) -> None:
        """SIGKILL while the disk is being written."""
        node = self._node()
        if node and node.process:
            calls = self.world.rng.randrange(200)
            self.say(f"kill {node.name} within {calls} calls")
            node.process.calls_left = calls
            with down(node):
                await trio.sleep(self._some_time())
                await node.kill(power=False)

    async def stop_node(self) -> None:
        """A clean stop."""
        if node := self._node():
            self.say(f"stop {node.name}")
            with down(node):
                await node.stop()
                await trio.sleep(self._some_time())

    async def cut_power(self) -> None:
        """Of one node."""
        if node := self._losing():
            safe = self.world.is_whole()
            self.say(f"cut the power of {node.name}, {'nobody else' if safe else 'others'} missing")
            if not safe:
                self._lost()
            with down(node):
                await node.kill(power=True)
                await trio.sleep(self._some_time())

    async def restart_late(self) -> None:
        """All nodes lose power, and some return only after the others have stopped waiting."""
        await self.cut_power_of_all(late_s=RecoveryRecord().peer_wait_s + 10)

    async def cut_power_of_all(self, late_s: float = 0.0) -> None:
        """Of all nodes at once; one of their disks may rot meanwhile."""
        if self.world.spoiled is not None or self._is_short:
            return
        # Who else has what is damaged then must not be given up before it is back.
        may_rot = self._may_spoil() and self.world.out_after_s >= 60 + late_s
        self.say("cut the power of all nodes")
        self._lost()
        up = [node for node in self.world.nodes if node.is_up]

        async def come_back(node: SimNode) -> None:
            with down(node):
                await trio.sleep(self._some_time() + self.world.rng.choice((0, 0, late_s)))

        async with trio.open_nursery() as nursery:
            with down(*up):
                async with trio.open_nursery() as killing:
                    for node in up:
                        killing.start_soon(partial(node.kill, power=True))
                if may_rot and self.world.rng.random() < 0.5:
                    self._rot_at_rest()
                for node in up:
                    nursery.start_soon(come_back, node)
                await trio.sleep(0.01)

    def _died(self, node: SimNode) -> None:
        """Which unflushed blocks of a clone are its own, only the daemons know that have them."""
        if self.world.is_last(node):
            self._lost()

    def _lost(self) -> None:
        for model in self.models.values():
            model.lost(holder=False)

    async def pause_node(self) -> None:
        """SIGSTOP and SIGCONT."""
        if node := self._node():
            self.say(f"pause {node.name}")
            node.host.pause()
            await trio.sleep(self.world.rng.choice((0.5, 3.0, 15.0, 40.0)))
            self.say(f"{node.name} goes on")
            node.host.resume()

    # -- data directories -------------------------------------------------------------------

    async def stale_directory(self) -> None:
        """A node comes back with a snapshot of its disk."""
        if node := self._losing():
            disk, snapshot = node.disk, copy_of(node.disk)
            self.world.restored.add(snapshot)
            snapshot.capacity = self._capacities.get(disk, disk.capacity)
            await trio.sleep(5 + self._some_time())  # Long enough for some flushes.
            if node.disk is disk and "sheepfs.json" in snapshot.listdir(""):
                await self._back_with_less(node, "stale", partial(setattr, node, "disk", snapshot))

    async def incomplete_directory(self) -> None:
        """A node comes back without some of its objects, or without their content."""

        def lose_files(node: SimNode) -> None:
            if Drive(node.disk).has_segments:
                segment_damage.lose_some(node.disk, self.world.rng)
            for path in node.disk.paths("objects"):  # Not converted yet.
                if not path.startswith(ONLY_COPIES) and (chance := self.world.rng.random()) < 0.6:
                    if chance < 0.4:
                        remove_file(node.disk, path)
                    else:
                        put_file(node.disk, path, None)
            self.world.spoiled = node  # A truncated file may show only when it is read.

        if node := self.world.spoiled or self._node():
            await self._back_with_less(node, "incomplete", partial(lose_files, node))

    async def _back_with_less(self, node: SimNode, what: str, lose: Callable[[], None]) -> None:
        """All nodes crash. The first one back has lost data; the others follow while it waits."""
        world, disk = self.world, node.disk
        give_up = trio.current_time() + 30
        while not self._is_calm():
            if world.spoiled or world.out_after_s < 60 or trio.current_time() > give_up:
                return
            await trio.sleep(POLL_S)
        if node.disk is not disk:
            return
        self.say(f"kill all nodes; {node.name} is back first, its directory is {what}")
        self._is_short = True
        self._lost()
        with down(*(other for other in world.nodes if other is not node)):
            with down(node):
                async with trio.open_nursery() as killing:
                    for each in world.nodes:
                        killing.start_soon(partial(each.kill, power=False))
                lose()
            await trio.sleep(3 + self._some_time())
        await trio.sleep(5)  # Until then the map may not know that they were gone.
        world.network.mend_unsound_ways()
        await world.wait_whole()
        self._is_short = False

    def _is_calm(self) -> bool:
        """Return whether all nodes have good copies, and would be back in time after a crash."""
        world = self.world
        return (
            not (world.spoiled or self._is_short or world.threads.hung or world.out_after_s < 60)
            and not any(n.host.paused or n.kept_down or n.disk.is_short for n in world.nodes)
            and world.network.is_well
            and self._may_spoil()
        )

    async def clone_node(self) -> None:
        """A copy of a host is switched on beside it, and is refused."""
        node = self._node()
        world = self.world
        if node is None or node.kept_down or node.host.paused or not world.is_whole():
            return
        self.say(f"start a clone of {node.name}")
        clone, process = node.clone(), node.process
        clone.start()
        # Once the original is silent or gone, nothing tells a clone from a disk that was moved.
        while clone.is_up and process.alive and world.network.is_well and not node.host.paused:
            await trio.sleep(0.001)
            addresses = [known.address for known in world.map().nodes.values()]
            assert f"{clone.name}:{PORT}" not in addresses, "a clone has displaced a running node"
        await clone.kill(power=False)

    # -- disks ------------------------------------------------------------------------------

    async def slow_disk(self) -> None:
        """Jobs wait for a disk."""
        if node := self._node():
            self.say(f"slow disk of {node.name}")
            self.world.threads.delay_s[node.name] = self.world.rng.choice((0.02, 0.3))
            await trio.sleep(self._some_time())
            self.world.threads.delay_s.pop(node.name, None)

    async def hang_disk(self) -> None:
        """It neither answers nor fails; nor does a daemon whose event loop writes to it then."""
        node = self._node()
        if node is None or node.name in self.world.threads.hung:
            return
        is_whole = self.world.rng.random() < 0.5
        self.say(f"the disk of {node.name} hangs{'' if is_whole else ', and all of the daemon'}")
        with self.world.threads.hanging(node.name):
            if not is_whole:
                node.host.pause()
            await trio.sleep(self.world.rng.choice((1.0, 8.0, 15.0, 40.0)))
            if not is_whole:
                node.host.resume()
        self.say(f"the disk of {node.name} gets on")

    async def fail_sync(self) -> None:
        """A failed fsync: the daemon leaves; what was not on the disk is lost."""
        node = self._losing()
        if node and node.process:
            self.say(f"fail a sync of {node.name}")
            node.process.fail_next["fdatasync"] = errno.EIO
            with down(node):
                with trio.move_on_after(self._some_time()):
                    await node.ended()
                others = [other for other in self.world.nodes if other is not node]
                if not (self.world.is_whole() if node.is_up else all(n.is_up for n in others)):
                    self._lost()
                await node.kill(power=True)

    async def fail_syncs_of_all(self) -> None:
        """Of a bad batch of disks: whoever notices leaves; then the power goes."""
        if self.world.spoiled is not None or self._is_short:
            return
        self.say("fail a sync of all nodes")
        self._failing += 1
        for node in self.world.nodes:
            if node.process is not None:
                node.process.fail_next["fdatasync"] = errno.EIO
        await trio.sleep(self.world.rng.choice((0.1, 1.0, 5.0)))
        await self.cut_power_of_all()
        self._failing -= 1

    def _pages_lost(self) -> None:
        if self._failing or not self.world.is_whole():
            self._lost()

    async def fail_read(self) -> None:
        """EIO from one read."""
        node = self._node()
        if node and node.process:
            self.say(f"fail a read of {node.name}")
            node.process.fail_next["pread"] = errno.EIO
            self.world.failed_reads[node.name] += 1
            await trio.lowlevel.checkpoint()

    async def replace_disk(self) -> None:
        """Of a node, while all others have all; it is given up after `out_after`."""
        node = self._node()
        world = self.world
        if node is None or world.spoiled or world.out_after_s > 60 or not world.is_whole():
            return
        if any(other.host.paused for other in world.nodes) or not world.network.is_well:
            return  # Who hangs, or is cut off, may be as good as lost before anybody knows.
        self.say(f"empty the disk of {node.name}")
        self._is_short = True
        with down(node):
            await node.replace_disk()
            await trio.sleep(self._some_time())
        while not world.is_whole():
            await trio.sleep(POLL_S)
        self._is_short = False

    async def fill_disk(self) -> None:
        """Up to the reserve, or wholly; for a while."""
        if node := self._node():
            left = self.world.rng.choice((0, 1 << 18, 1 << 29))
            self.say(f"leave {left} bytes free at {node.name}")
            disk = node.disk
            former = self._capacities.setdefault(disk, disk.capacity)
            disk.fill(left)
            await trio.sleep(self._some_time())
            disk.capacity = former  # Also if it was filled twice.

    async def rot(self) -> None:
        """A bit of stored data flips."""
        rng = self.world.rng
        self._rot_spare_copies(self.world.nodes)
        if (
            (node := self._to_spoil())
            and Drive(node.disk).has_segments
            and (found := list(segment_damage.replicated(node.disk)))
        ):
            self._hit(node, *rng.choice(found)[:2])
        await trio.lowlevel.checkpoint()

    def _rot_at_rest(self) -> None:
        if spot := damage.at_rest(self.world):
            self.world.spoiled = spot.node
            self._hit(*spot)

    def _hit(self, node: SimNode, oid: int, block: int) -> None:
        what = segment_damage.hit(node.disk, Drive(node.disk).spots(oid, block), self.world.rng)
        self.say(f"{what} of {node.name}: block {block} of {oid:016x}")

    def _rot_spare_copies(self, nodes: Sequence[SimNode]) -> None:
        """Damage one copy of what segment stores keep twice. That costs nothing, on any node."""
        rng = self.world.rng
        for node in nodes:
            if Drive(node.disk).has_segments and rng.random() < 0.5:
                part = rng.choice(segment_damage.KEPT_TWICE)
                what = segment_damage.hit(node.disk, part(node.disk), rng)
                self.say(f"{what} of {node.name}: its {part.__name__}")

    async def spoil_write(self) -> None:
        """A write that the disk says it has done, and has not, or has elsewhere."""
        node = self._to_spoil()
        if node and node.process:
            node.process.spoil_next = self.world.rng.choice(("lost", "misdirected"))
            node.process.may_spoil = self._may_spoil
            self.say(f"the next write to {node.name} is {node.process.spoil_next}")
        await trio.lowlevel.checkpoint()

    # -- networks ---------------------------------------------------------------------------

    async def cut_link(self) -> None:
        """Between two hosts, one way or both."""
        names = list(self.world.network.hosts)
        one, other = self.world.rng.sample(names, 2)
        both = self.world.rng.random() < 0.5
        self.say(f"cut {one} {'<' if both else ''}-> {other}")
        self.world.network.cut(one, other)
        if both:
            self.world.network.cut(other, one)
        await trio.sleep(self._some_time())
        self.world.network.repair()

    def _any_host(self) -> str:
        return self.world.rng.choice(list(self.world.network.hosts))

    def _links_of(self, host: str, what: str) -> list[tuple[str, str]]:
        """Draw the ways from a host to all others, or back, or both; say `what` befalls them."""
        others = [name for name in self.world.network.hosts if name != host]
        ways = self.world.rng.choice(("from", "to", "from and to"))
        self.say(f"what goes {ways} {host} {what}")
        links = [(host, name) for name in others if "from" in ways]
        return links + [(name, host) for name in others if "to" in ways]

    async def _impair(self, table: dict, host: str, what: str, value: float) -> None:
        links = self._links_of(host, what)
        table.update(dict.fromkeys(links, value))
        ends = trio.current_time() + self._some_time()
        if table is self.world.network.loss:
            self.world.network.loss_ends.update(dict.fromkeys(links, ends))
        await trio.sleep_until(ends)
        for link in links:
            table.pop(link, None)

    async def slow_link(self, host: str = "") -> None:
        """Everything between one host and all others is late, one way or both."""
        mean_s = self.world.rng.choice((0.02, 0.3, 1.5) if self.world.harsh else (0.02, 0.1, 0.3))
        table = self.world.network.slow_s
        await self._impair(table, host or self._any_host(), f"takes {mean_s:g} s", mean_s)

    async def lossy_link(self, host: str = "") -> None:
        """One host's link loses packets, one way or both."""
        share = self.world.rng.choice((0.02, 0.1, 0.25))
        table = self.world.network.loss
        await self._impair(table, host or self._any_host(), f"is lost by {share:.0%}", share)

    async def narrow_link(self) -> None:
        """One host's link drops large packets, and passes pings."""
        self.world.network.narrow.update(self._links_of(self._any_host(), "is lost if it is large"))
        await trio.sleep(self._some_time())
        self.world.network.repair()

    async def isolate(self) -> None:
        """One node from everybody, etcd included or not."""
        if node := self._node():
            with_etcd = self.world.rng.random() < 0.5
            self.say(f"isolate {node.name}{' also from etcd' if with_etcd else ''}")
            for name in self.world.network.hosts:
                if name != node.name:
                    self.world.network.cut(node.name, name)
                    self.world.network.cut(name, node.name)
            await self._without_etcd(node.name if with_etcd else "")
            self.world.network.repair()

    async def _without_etcd(self, name: str) -> None:
        client = self.world.clients.get(name)
        if client is not None:
            client.partition(silent=self.world.rng.random() < 0.5)
        await self._some_time_of_etcd()
        if client is not None:
            client.heal()

    # -- etcd -------------------------------------------------------------------------------

    async def _some_time_of_etcd(self) -> None:
        await trio.sleep(self.world.rng.choice((0.5, 4.0, 12.0)))

    async def cut_from_etcd(self) -> None:
        """One program."""
        if self._is_short:
            return  # Whoever cannot renew a lease is voted out, and with that is lost for a while.
        name = self.world.rng.choice(list(self.world.clients))
        self.say(f"cut {name} from etcd")
        await self._without_etcd(name)

    async def lose_etcd_leader(self) -> None:
        """Nobody gets an answer until there is a new one."""
        if not self.world.etcd.is_down:
            self.say("etcd loses its leader")
            self.world.etcd.is_down = True
            await trio.sleep(self.world.rng.choice((0.3, 2.0, 20.0)))
            self.world.etcd.elect()

    async def lose_etcd_replies(self) -> None:
        """Outcomes stay unknown."""
        self.say("etcd's answers get lost")
        for client in self.world.clients.values():
            client.trouble = 0.2
        await trio.sleep(self._some_time())
        for client in self.world.clients.values():
            client.trouble = 0.0

    async def compact_etcd(self) -> None:
        """Watches end, and miss what happens until they are made anew."""
        self.say("etcd is compacted")
        for client in self.world.clients.values():
            client.lose_watches()
        await self._some_time_of_etcd()
        for client in self.world.clients.values():
            client.watch_again()

    # -- clocks -----------------------------------------------------------------------------

    async def set_clock(self) -> None:
        """Of one host, by up to a day."""
        name = self.world.rng.choice(list(self.world.network.hosts))
        step_s = self.world.rng.choice((-86400.0, -30.0, 30.0, 86400.0))
        self.say(f"the clock of {name} jumps by {step_s:g} s")
        self.world.network.hosts[name].clock_s += step_s
        await trio.lowlevel.checkpoint()

    # -- clients ----------------------------------------------------------------------------

    async def kill_client(self) -> None:
        """SIGKILL of a mount."""
        client = self.world.rng.choice(self.clients)
        self.say(f"kill {client.name}")
        client.kill()
        await trio.lowlevel.checkpoint()

    async def pause_client(self) -> None:
        """SIGSTOP and SIGCONT of a mount, perhaps beyond its lease."""
        client = self.world.rng.choice(self.clients)
        self.say(f"pause {client.name}")
        client.host.pause()
        await trio.sleep(self.world.rng.choice((1.0, 8.0, 15.0, 40.0)))
        self.say(f"{client.name} goes on")
        client.host.resume()
