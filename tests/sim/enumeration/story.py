"""One case: write, end the daemons, damage a node, bring them back, act, and find the way to ok."""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from zlib import crc32

import trio

from fakes.faulty_disk import FaultyDisk
from fakes.small_store import SMALL_STORE
from sheepfs.admin.cold.pools import create_pool
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import RecoveryRecord
from sheepfs.metadata.transfer import export_metadata
from sheepfs.recovery.procedure import import_metadata
from sheepfs.runtime.tasks import gather, plain_errors
from sim import scenario
from sim.directories import copy_of
from sim.enumeration import layout, oracle
from sim.enumeration.admin import Admin
from sim.enumeration.cases import Case
from sim.enumeration.guest import BLOCKS, COLD, SNAPSHOT, VM, ZEROS, Allowed, Guest, describe
from sim.kernel import SimMount
from sim.machine import SimEtcdServer
from sim.packed_cluster import within
from sim.planted_outages import nothing
from sim.world import POLL_S, PORT, SimNode, World
from storaged.cold import group_pass
from storaged.leader import rooms
from storaged.membership.log_positions import LogPositions
from storaged.scrub import agreement, selfcheck
from storaged.store.segments import store

PEER_WAIT_S = 4.0
OUT_AFTER_S = 12.0
CHECKPOINT_S = 0.5
SHARDS = 3
"""Of the code 2+1."""
_CONFIRMED_S = 30.0
"""How long nodes may take to confirm damage that a read has met."""
_HEALING_S = (4, 4, 8, 8, 16, 16)
"""How long the operator waits for ok before each round of commands."""


def run(case: Case, bug: str = "") -> scenario.Outcome:
    """Run a case. Its name is its seed."""

    def prepare(world: World) -> None:
        world.pg_count, world.scrub_every_s = 1, 0.0
        world.sizes = SMALL_STORE._replace(log=256, pool=256, delta=0)
        world.knobs = {
            (store, "_CHECKPOINT_TICKS"): CHECKPOINT_S / store.TICK_S,
            (group_pass, "LEAST_BLOCKS"): BLOCKS // 2,
            (selfcheck, "AGAIN_S"): 1.0,
            (agreement, "SECOND_LOOK_S"): 0.5,
        }
        if case.damage == layout.UNPOLLED:
            world.knobs[LogPositions, "record_polled"] = nothing
        elif case.harm.is_rollback:
            world.knobs[rooms, "ASK_EVERY_S"] = 2 * CHECKPOINT_S

    async def main(world: World, *_: object) -> None:
        async with world.running():
            story = Story(world, case)
            try:
                with story.admin.installed(), plain_errors():
                    await story.tell()
            except AssertionError as problem:
                world.fail(problem)
            finally:
                for host in world.network.hosts.values():
                    host.die(silent=True)

    size = scenario.Size(nodes=min(case.copies + 1, SHARDS), bug=bug, watches_scrubs=False)
    return scenario.run(crc32(str(case).encode()), size, main, prepare)


class Story:
    """See the module.

    Attributes:
        members: the nodes that had the replicas when the damage came: `victim`, and maybe `peer`.
        dead: those that never come back.
    """

    def __init__(self, world: World, case: Case) -> None:
        self.world, self.case, self.damage = world, case, case.harm
        self.admin = Admin(world)
        self.guest = Guest(SimMount(world, "mount"))
        self.dead: list[SimNode] = []
        self.leaving: SimNode | None = None

    async def tell(self) -> None:
        case = self.case
        await self._fill()
        await self._end_and_damage()
        await getattr(self, f"_order_{case.order.replace('-', '_')}")()
        await self.guest.close()
        for _ in self.dead:
            await self._add_node()
        self._say(f"the operator's action: {case.action}")
        await getattr(self, f"_action_{case.action.replace('-', '_')}")()
        await self._check_reads("after the action", self._allowed(is_final=False))
        await self._heal()
        await self.admin.scrub()
        await self._heal()
        await self._check_reads("in the end", self._allowed())
        await self._check_redundancy()

    def _say(self, what: str) -> None:
        self.world.history.say("-", f"== {what}")

    def _id(self, node: SimNode) -> int:
        nodes = self.world.map().nodes.values()
        return max((each.id for each in nodes if each.address == f"{node.name}:{PORT}"), default=0)

    def _others(self, node: SimNode) -> list[SimNode]:
        return [other for other in self.world.nodes if other is not node]

    async def _until(self, what: str, condition) -> None:
        with within(60, f"waiting until {what}"):
            while not condition():
                await trio.sleep(POLL_S)

    # -- before the return --------------------------------------------------------------------

    async def _fill(self) -> None:
        world, guest, copies = self.world, self.guest, self.case.copies
        setting = RecoveryRecord(out_after_s=OUT_AFTER_S, peer_wait_s=PEER_WAIT_S)
        world.etcd.commit(Transaction([], [Put(world.keys.setting("recovery"), setting.encode())]))
        await world.wait_nodes()
        await guest.mount.start()
        await guest.create(VM, "inherited", copies)
        await world.wait_whole()
        by_id = {self._id(node): node for node in world.nodes}
        self.members = [by_id[number] for number in world.map().pools[copies][0].sync]
        ranked = self.members[:: 1 if self.case.victim == "head" else -1]
        self.victim, self.peer = ranked[0], ranked[-1]
        if copies > 1:
            await guest.create(COLD, "packed", copies)
            for number, node in by_id.items():
                node._options = replace(node._options, device_class="hdd")  # For an empty drive.
                await self.admin.must(f"node class {number} hdd")
            async with self.admin.session() as session:
                await create_pool(session, "archive", code="2+1", device_class="hdd", yes=True)
            await self.admin.must(f"vdi cold {COLD} archive --now")
        await guest.write_old()
        await trio.sleep(2 * CHECKPOINT_S)
        self.earlier = copy_of(self.victim.disk)
        self.export = await export_metadata(self.admin.etcd(), world.keys, time.time())
        await guest.write_new()
        await trio.sleep(3 * CHECKPOINT_S)
        self.shards = self._shards()
        assert len(self.shards) == SHARDS * (copies > 1), f"the shards are {list(self.shards)}"
        if self.case.order != "late":  # There the others must recover first.
            await self._slow_down_recovery()
        if leaver := {"left": self.victim, "peer-left": self.peer}.get(self.case.order):
            await self._end([leaver], "kill")
        await guest.write_last()
        await trio.sleep(0.05)

    async def _slow_down_recovery(self) -> None:
        """A pause stands in for the hours that a large drive takes."""
        if self.case.action == "stop-peer":
            await self.admin.must("cluster recovery --pause")

    async def _end_and_damage(self) -> None:
        case = self.case
        self._say(f"{case.ending}, and {case.damage} on {self.victim.name}")
        if case.order == "only":
            await self._end([self.victim], case.ending)
        elif case.ending != "live":
            if case.ending == "stop":
                await self.guest.close()
            elif case.ending == "power":
                await self._reboot_guest()
            await self._end(self.world.nodes, case.ending)
        self.damage.apply(self.victim.disk, self.earlier)
        if self.damage.second:
            self.damage.second(self.peer.disk, self.earlier)
        if self.damage.may_be_fatal:
            self.world.nursery.start_soon(self._replace_if_refused)

    async def _replace_if_refused(self) -> None:
        """Give the damaged node an empty drive, once its daemon has ended with that advice."""
        while self.victim.is_up or "replace the drive" not in self.victim.last_words:
            await trio.sleep(POLL_S)
        self._say(f"{self.victim.name} gets an empty drive")
        self.victim.disk = FaultyDisk()

    async def _reboot_guest(self) -> None:
        self.guest.files.clear()
        self.guest.mount.reboot()
        self.world.nursery.start_soon(self.guest.mount.start, 0.5)

    async def _end(self, nodes: list[SimNode], how: str) -> None:
        async def end(node: SimNode) -> None:
            node.kept_down = 1
            await (node.stop() if how == "stop" else node.kill(power=how == "power"))

        await gather(end, nodes)

    async def _start(self, nodes: list[SimNode], then_s: float = 1.0) -> None:
        self._say(f"start {' '.join(node.name for node in nodes)}")
        for node in nodes:
            node.kept_down = 0
            node.start()
        await trio.sleep(then_s)

    async def _add_node(self, device_class: str = "hdd") -> None:
        node = SimNode(self.world, len(self.world.nodes) + 1)
        node._options = replace(node._options, device_class=device_class)
        self.world.nodes.append(node)
        await self._start([node], 0)
        self.world.nursery.start_soon(node.supervise)
        with trio.move_on_after(10):
            await self._until("a new node has joined", lambda: self._id(node))

    # -- orders of return ---------------------------------------------------------------------

    async def _order_together(self) -> None:
        await self._start(self.world.nodes)

    _order_left = _order_peer_left = _order_together

    async def _order_first(self) -> None:
        await self._start([self.victim], PEER_WAIT_S / 2)
        await self._start(self._others(self.victim))

    async def _order_last(self) -> None:
        await self._start(self._others(self.victim), PEER_WAIT_S / 2)
        await self._start([self.victim])

    async def _order_alone(self) -> None:
        await self._start([self.victim], 2 * PEER_WAIT_S)
        with suppress(OSError), trio.move_on_after(3):
            await self.guest.hold(VM)
        await self._check_reads("with the damaged node alone", oracle.with_victim_alone(self.case))
        await self._start(self._others(self.victim), PEER_WAIT_S)

    async def _order_late(self) -> None:
        await self._start(self._others(self.victim), PEER_WAIT_S)
        await self.guest.close()
        await self._check_reads("without the damaged node", oracle.without_victim(self.case))
        await self._overwrite()
        await self._slow_down_recovery()
        await self._start([self.victim])

    async def _order_dies(self, first: SimNode | None = None) -> None:
        first = first or self.victim
        await self._start([first], PEER_WAIT_S / 3)
        await self._end([first], "kill")
        self.dead.append(first)
        await self._start(self._others(first))

    async def _order_peer_dies(self) -> None:
        await self._order_dies(self.peer)

    async def _order_only(self) -> None:
        await self._start([self.victim])

    async def _order_stays(self) -> None:
        pass

    async def _order_cut_off(self) -> None:
        """The damaged node's host, which has a reader, loses its cable while the disk changes."""
        world, reader = self.world, SimMount(self.world, "reader")
        await self.guest.close()
        await reader.start()
        files = {VM: await reader.open(VM, os.O_RDONLY)}
        await files[VM].read(0, len(ZEROS))
        inside = (reader.name, self.victim.name)
        for name in inside:
            world.clients[name].partition(silent=True)
            for other in world.network.hosts.keys() - inside:
                world.network.cut(name, other)
                world.network.cut(other, name)
        await self._overwrite()
        for _ in range(3):
            await self.guest.check("behind the cut", Allowed(lambda _: True, wait=True), files)
        reader.reboot()
        world.network.repair()
        world.clients[self.victim.name].heal()
        await trio.sleep(1)

    async def _overwrite(self) -> None:
        with within(60, "a write"):
            while True:
                try:
                    await self.guest.hold(VM)
                    break
                except BlockingIOError:  # The lease of a holder that has lost power.
                    await self.guest.close()
                    await trio.sleep(1)
            await self.guest.write("plain", [0])
            await self.guest.flush()

    # -- actions ------------------------------------------------------------------------------

    async def _action_none(self) -> None:
        pass

    async def _action_scrub(self) -> None:
        await self.admin.scrub()

    async def _action_repair(self) -> None:
        await self.admin.run("cluster check --repair", 20)

    async def _action_accept_loss(self) -> None:
        await self.admin.wait_ok(PEER_WAIT_S)
        await self.admin.run("cluster recover --accept-loss", 20)

    async def _action_drain(self, node: SimNode | None = None) -> None:
        self.leaving = node or self.victim
        await self._add_node()
        await self._remove()

    async def _remove(self) -> None:
        """Remove the node that is to leave. If that is refused, it is tried again later."""
        if self.leaving and (number := self._id(self.leaving)):
            code, _ = await self.admin.run(f"node remove {number} --drain", 10)
            if code == 0:
                await self._end([self.leaving], "kill")
                self.leaving = None

    async def _action_drain_peer(self) -> None:
        await self._action_drain(self.peer)

    async def _action_stop_peer(self) -> None:
        """While recovery is paused, stop a good node if the cluster agrees."""
        if not await self.admin.wait_ok(3) and self.damage.is_evident:
            assert self._shards().keys() >= self.shards.keys(), "health is ok without all shards"
        code, _ = await self.admin.run(f"node ok-to-stop {self._id(self.peer)}")
        if code == 0 and self.peer.is_up:
            await self._end([self.peer], "stop")
            await self._check_reads("after ok-to-stop", oracle.after_ok_to_stop(self.case))
            await self._start([self.peer])
        await self.admin.must("cluster recovery --resume")

    async def _action_import(self) -> None:
        """Lose etcd, and restore an export from before the newer writes, as the manual says."""
        world = self.world
        running = [node for node in world.nodes if not node.kept_down]
        await self._end(running, "stop")
        await self._reboot_guest()
        world.etcd = SimEtcdServer()
        await import_metadata(self.admin.etcd(), world.keys, self.export, time.time(), lambda _: 0)
        await self._start(running)

    async def _action_move_import(self) -> None:
        """The same, after the replicas have moved to nodes that the export does not know."""
        former = [node for node in self.members if node.is_up]
        for _ in range(self.case.copies):
            await self._add_node("ssd")
        await self.admin.run("cluster hot-class ssd")
        with trio.move_on_after(15):
            await self._until("", lambda: not any(layout.has_replicas(n.disk) for n in former))
        await self._action_import()

    # -- the oracle ---------------------------------------------------------------------------

    def _allowed(self, *, is_final: bool = True) -> Allowed:
        return oracle.with_all_back(self.case, is_final=is_final)

    async def _check_reads(self, when: str, allowed: Allowed) -> None:
        await self.guest.check(when, allowed)
        end = trio.current_time() + _CONFIRMED_S
        while self.guest.failed and not await self.admin.complaints():
            assert trio.current_time() < end, f"{when}, reads fail and health is ok"
            await trio.sleep(2)
        left = list(filter(allowed.if_accepted, self.guest.outdated()))
        assert self.admin.has_accepted or not left, (
            f"{when}, reads give UNACCEPTED old bytes at {describe(left)}"
        )

    async def _heal(self) -> None:
        """Do what health suggests until it is ok; delete the disks that it shows to have losses."""
        guest = self.guest
        for seconds in _HEALING_S:
            if not (complaints := await self.admin.wait_ok(seconds)):
                return
            output = await self.admin.follow(complaints, guest.disks)
            named = [disk for disk in guest.disks if disk in output]
            if named := [d for d in named if any(map(self._allowed().error, guest.places(d)))]:
                await guest.check("before giving up", self._allowed(is_final=False))
            for disk in reversed(named):
                area = "snapshot" if disk == SNAPSHOT else "vdi"
                if (await self.admin.run(f"{area} delete {disk} --now"))[0] == 0:
                    guest.disks.remove(disk)
            is_worn = re.search(f"drive of node {self._id(self.victim)} .*: replace it", complaints)
            await (self._action_drain() if is_worn and not self.leaving else self._remove())
        raise AssertionError(f"no way back to ok: {complaints}")

    def _shards(self) -> dict[tuple[int, int], bytes | None]:
        disks = (node.disk for node in self.world.nodes if not node.kept_down)
        return {name: shard for disk in disks for name, shard in layout.shards_on(disk).items()}

    async def _check_redundancy(self) -> None:
        """Health is ok after a scrub: so all data must be on the drives as often as it should."""
        guest, shards = self.guest, self._shards()
        assert not guest.failed, "health was ok after a scrub, and then reads fail"
        good = (name for name in shards if shards[name] == self.shards.get(name, shards[name]))
        is_packed = SHARDS in Counter(pack for pack, _ in good).values()
        running = [node for node in self.world.nodes if not node.kept_down]
        await self._end(running, "stop")  # Repairs are not flushed at once.
        found = Counter(block for node in running for block in layout.blocks_on(node.disk, BLOCKS))
        short = {
            place.kind
            for place, data in guest.got.items()
            if data != ZEROS and found[data] < self.case.copies
            if not (is_packed and place.disk == COLD)
        }
        assert not short, f"health is ok after a scrub, with too few copies of {sorted(short)}"
