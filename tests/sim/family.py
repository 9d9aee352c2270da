"""Random operations on families of VDIs, one after the other, and what must be there after each.

What the clients of `scenario.py` leave out: rollback, other numbers of copies, copies of ranges,
flattening, resizing, renaming, the trash, clones of clones. Beside that answers of etcd get lost,
it has no leader for a while, nodes are killed, another mount reads and writes, and the mount is
killed half-way. At last all is deleted, and nothing may be left of it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from fakes.drive import Drive
from sheepfs.cluster.connecting import join
from sheepfs.cluster.holder_requests import delete_vdi
from sheepfs.core.errors import HeldElsewhereError, SheepError, UnreachableError
from sheepfs.core.geometry import describe_oid
from sheepfs.core.records import HolderRecord
from sheepfs.runtime.tasks import plain_errors
from sim.machine import HOST
from sim.operations import Operations, State
from sim.scenario import Outcome, Size
from sim.world import CLUSTER, DEADLINE_S, POLL_S, SimNode, World

MOST_FILES = 12
ENOUGH_S = 300.0
"""Of simulated time: a node that was killed often may be held out for as long afterwards."""


class Family(Operations):
    """Does operations at random, and brings the faults."""

    def __init__(self, world: World, turns: int) -> None:
        super().__init__(world)
        self.turns = turns
        self.done = 0
        self._durable: State | None = None
        """What was there when the mount was about to be killed."""
        self._witnesses: dict[str, set[SimNode]] = {}
        """A dead mount's client id -> the nodes that have run since, and so know of its death."""
        rng = self._rng
        self._lost = rng.choice((0.0, 0.2))
        self._has_outages = rng.random() < 0.3
        self._has_kills = rng.random() < 0.4
        self._dies = rng.choice((0.0, 0.0, 0.15))
        """Share of operations in which the mount is killed."""
        self._is_calm = False
        self._scope = trio.CancelScope()
        self._operations: dict[Callable[[str], Awaitable[None]], int] = {
            self.write: 16, self.punch: 4, self.flush: 2, self.close: 3, self.look: 3,
            self.snapshot: 4, self.copy_snapshot: 1, self.clone: 3, self.rollback: 3,
            self.copy: 5, self.flatten: 2, self.change_copies: 3, self.resize: 2, self.delete: 3,
            self.restore: 2, self.rename: 1, self.create: 1, self.visit: 2,
        }  # fmt: skip

    def say(self, what: str) -> None:
        """Add to the history."""
        self.world.history.say("family", what)

    # -- the run ----------------------------------------------------------------------------

    async def run(self) -> None:
        """Do all operations, then delete everything. Raises AssertionError."""
        async with trio.open_nursery() as nursery:
            if self._has_kills:
                nursery.start_soon(self._kill_nodes)
            if self._has_outages:
                nursery.start_soon(self._lose_leaders)
            while self._goes_on():
                with trio.CancelScope() as self._scope:
                    await self._mount(self._work)
                if self._scope.cancelled_caught:
                    self.say("the mount is dead")
            nursery.cancel_scope.cancel()
        self.world.etcd.elect()
        self.world.network.mend_unsound_ways()
        await self.world.wait_whole()
        self._lost, self._has_outages = 0.0, False
        await self._mount(self._check_all)
        await self._mount(self._delete_all)
        for node in self.world.nodes:
            node.kept_down += 1
            await node.kill(power=False)
            left = Drive(node.disk).objects()
            assert not left, f"all is deleted, and {node.name} has {list(map(describe_oid, left))}"

    def _goes_on(self) -> bool:
        return self.done < self.turns and trio.current_time() < ENOUGH_S

    async def _mount(self, work: Callable[[], Awaitable[None]]) -> None:
        HOST.set(self._host)
        self._host.live()
        self._open = {}
        while True:
            store = self.world.etcd_client(self._host)
            store.trouble = self._lost
            try:
                async with join(store, CLUSTER, "mount", network=self._host) as self.cluster:
                    await work()
                    await self.cluster.close()
                return
            except UnreachableError as error:
                if not self._has_outages:
                    raise
                self.say(f"cannot mount: {error}")
                await trio.sleep(1)

    async def _work(self) -> None:
        if self._durable is not None:
            await self._find_out()
        while self._goes_on():
            self.done += 1
            await self._turn()

    async def _turn(self) -> None:
        vdis = [name for name in sorted(self.state) if "@" not in name]
        (operation,) = self._rng.choices([*self._operations], [*self._operations.values()])
        name = self._rng.choice(vdis) if vdis else ""
        if not name:
            operation = self.create
        elif len(self.state) > MOST_FILES:
            operation = self.delete
        dies = self._rng.random() < self._dies
        self.say(f"{self.done} {operation.__name__} {name}{', and dies' if dies else ''}")
        self._in_parts = False
        self._never_fails = not dies and not self._has_outages
        try:
            with plain_errors():
                async with trio.open_nursery() as nursery:
                    if dies:
                        for each in [*self._open]:
                            await self.flush(each)  # What was not may be lost.
                        self._durable = self.state
                        nursery.start_soon(self._die_soon)
                    await operation(name)
                    nursery.cancel_scope.cancel()
            self._durable = None
        except SheepError as error:
            await trio.lowlevel.checkpoint()  # Not beyond the mount's death.
            if not self._has_outages:
                raise
            self._durable = None
            self.say(f"{operation.__name__}: {error!r}")
            await self._find_out()

    # -- faults -----------------------------------------------------------------------------

    async def _die_soon(self) -> None:
        await trio.sleep(self._rng.expovariate(1 / 0.2))
        self._host.die(silent=False)
        client = self.cluster.catalog.claims.client
        self._witnesses[client] = {node for node in self.world.nodes if node.is_up}
        for volume in self._open.values():
            volume.fence("its mount was killed")
        self._scope.cancel()

    async def _kill_nodes(self) -> None:
        while True:
            await trio.sleep(self._rng.uniform(2, 8))
            # Without etcd the map still shows a restarted node as active, though it cannot serve.
            # Further kills could then take all members of a group, and its unflushed writes.
            if not (self.world.is_whole() and all(n.host.listeners for n in self.world.nodes)):
                continue
            node = self._rng.choice(self.world.nodes)
            self.say(f"kill {node.name}")
            node.kept_down += 1
            for witnesses in self._witnesses.values():
                witnesses.discard(node)
            try:
                with trio.CancelScope(shield=True):
                    await node.kill(power=self._rng.random() < 0.5)
                await trio.sleep(self._rng.choice((0.1, 2, 8)))
            finally:
                node.kept_down -= 1

    async def _lose_leaders(self) -> None:
        while True:
            await trio.sleep(self._rng.uniform(1, 15))
            if not self._is_calm:
                self.say("etcd has no leader")
                self.world.etcd.is_down = True
                await trio.sleep(self._rng.choice((0.1, 2, 8)))
                self.world.etcd.elect()
                self.say("etcd has a leader")

    # -- after an operation that failed, or a mount that died -------------------------------

    async def _find_out(self) -> None:
        """Each file is as it was, or as it was to be, or partly so where writes went on."""
        self._is_calm = True
        while self.world.etcd.is_down:
            await trio.sleep(POLL_S)
        states = [self.state, self.after]
        if self._durable is not None:
            states.append(self._durable)
            await self._all_free()
        self.cluster.names_changed()
        names = {each.name for each in await self.cluster.list()}
        assert names in [set(state) for state in states], f"there are {sorted(names)}"
        found = {}
        for name in sorted(names):
            found[name] = content = await self._content(name)
            legal = [state[name] for state in states if name in state]
            if self._in_parts and self._durable is not None and name not in self._durable:
                legal.append(b"")  # The copy made this file, and has not flushed any of it.
            assert content in legal or (self._in_parts and is_mixture(content, legal)), (
                f"{name} is neither as it was nor as it was to be"
            )
        await self._nothing_under_way()
        self.say("it is known what is there")
        self.state = self.after = found
        self._durable, self._is_calm = None, False

    async def _all_free(self) -> None:
        """Wait until the lease of a mount that died, or could not let go, has ended."""
        while await self.cluster.catalog.vdis.locks():
            await trio.sleep(POLL_S)

    async def _nothing_under_way(self) -> None:
        """Reclaim waits while maps are being made: none may count as such that is not, for long."""
        with trio.move_on_after(DEADLINE_S):
            while building := await self.cluster.catalog.layers.all_building():
                await trio.sleep(POLL_S)
            return
        raise AssertionError(f"nobody makes anything, and {building} are still being made")

    async def _check_all(self) -> None:
        self.cluster.names_changed()
        assert {each.name for each in await self.cluster.list()} == set(self.state)
        for name in sorted(self.state):
            await self._check(name)

    async def _delete_all(self) -> None:
        """Nothing may be left of it in etcd, soon."""
        await self._all_free()
        catalog = self.cluster.catalog
        for name in sorted(self.state, reverse=True):
            if "@" in name:
                await self.cluster.delete(name)
            else:
                await self._take(await self._id(name), partial(delete_vdi, catalog, name))
        # These were deleted while their holder might have lived. A mount that stays buries them.
        for _, record in await catalog.vdis.deleted():
            await self._take(record.id, partial(catalog.vdis.bury, record.id))
        await catalog.trash.purge_all()
        keys = self.world.keys
        kinds = (keys.layers, keys.building, keys.reclaim, keys.vdi_names, keys.snapshots)
        with trio.move_on_after(DEADLINE_S):
            while left := [key for key in self.world.etcd.keys if key.startswith(kinds)]:
                await trio.sleep(1)
            return
        raise AssertionError(f"all is deleted, and there are still {left}")

    async def _take(self, vdi: int, action: Callable[[], Awaitable[object]]) -> None:
        """Where no node remembers a holder's death, the operator must say that it is dead."""
        try:
            await action()
        except HeldElsewhereError:
            catalog = self.cluster.catalog
            holder = await catalog.records.get(catalog.keys.holder(vdi), HolderRecord)
            if holder is None or self._witnesses.get(holder.client) != set():
                raise
            await self.cluster.attachments.take_from_holder(vdi)
            await action()


def is_mixture(content: bytes, states: Sequence[bytes]) -> bool:
    """Return whether each block is that of one of these states, beyond whose end are zeros."""
    lengths = sorted(map(len, states))
    padded = [state.ljust(len(content), b"\0") for state in states]
    return lengths[0] <= len(content) <= lengths[-1] and all(
        byte in {state[i] for state in padded} for i, byte in enumerate(content)
    )


async def scenario(world: World, size: Size, outcome: Outcome) -> None:
    """Do a twentieth as many operations as the clients of `scenario.py` do."""
    async with world.running():
        await world.wait_nodes()
        await world.age()
        family = Family(world, size.operations // 20)
        await family.run()
        outcome.operations = family.done
