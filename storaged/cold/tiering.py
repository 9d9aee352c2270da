"""The cold side of one daemon: its parts, and when each of its groups gets a pass or a census.

Always holds:
- Nothing runs, and no record is read, until the map has a cold pool. From then on, older
  versions refuse the data directory.
- Recovery comes first: a group gets a pass only while none of its members is missing. A census
  does not wait for that, since deleting must free a full node (I14).
- Without writes, changes or objects that come of age, a group is looked at once a day (I16).
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from math import inf
from typing import Any

import trio

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import DiskError, SheepError, ShortageError
from sheepfs.core.heartbeat import is_full_mesh
from sheepfs.core.splitting import groups_of_stripe
from sheepfs.core.wire import Op
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime.tasks import sleep_about
from storaged.cold.adoption import Adoption
from storaged.cold.block_reader import BlockReader
from storaged.cold.census import Census, Group
from storaged.cold.census_scope import runs_of
from storaged.cold.group_pass import PRESSED_AFTER_S, GroupPass
from storaged.cold.pack_reader import PackReader
from storaged.cold.packer import Packer
from storaged.cold.policies import Policies
from storaged.cold.pressure import Pressure
from storaged.cold.shard_client import ShardClient
from storaged.net.server import Handler
from storaged.replica.damage import LOST_PACK
from storaged.replica.replica import Replica

log = logging.getLogger(__name__)

TICK_S = 1.0
LONGEST_RETRY_S = 300.0
IDLE_S = 86_400.0
URGENT_REST = 10
"""Looking early for discarded blocks takes about one part in so many of the time."""


@dataclass(slots=True)
class _Chore:
    """When something is to be done next, in monotonic seconds, and why it failed last time."""

    due: float = -inf
    retry_s: float = 0.0
    waits: str = ""

    def wake(self) -> None:
        self.due, self.retry_s = -inf, 0.0

    def begin(self) -> None:
        """From here on, `wake` counts for the next time."""
        self.due = trio.current_time() + IDLE_S

    def end(self, waits: str = "", *, is_done: bool = True) -> None:
        self.waits = waits
        if is_done and not waits:
            self.retry_s = 0.0
        else:
            self.retry_s = min(max(2 * self.retry_s, TICK_S), LONGEST_RETRY_S)
            self.due = min(self.due, trio.current_time() + self.retry_s)


@dataclass(slots=True)
class _Tended:
    """A group that this node is the first `sync` member of."""

    packing: _Chore
    census: _Chore
    surroundings: Hashable = None
    passed: float = -inf
    is_written: bool = False
    """When its last pass began, and whether objects have changed since."""
    sound: Sequence[int] = ()
    has_waste: bool = False
    cost_s: float = 0.0
    """Of its last pass that made no pack."""
    has_loss: bool = False
    """A pack that counts as sound may be lost."""


class Tiering:
    """Reads packs for the replica, answers peers, and tends this node's groups."""

    def __init__(
        self,
        replica: Replica,
        client: ShardClient,
        catalog: Catalog,
    ) -> None:
        self.reader = PackReader(replica.local, client)
        self.adoption = Adoption(replica, self.reader)
        self.packer = Packer(replica, client, self.adoption)
        self.census = Census(replica, client)
        self.policies = Policies(catalog, self._wake_passes)
        self.handlers: dict[int, Handler] = {
            Op.ALIGN: self.adoption.handle,
            Op.CENSUS: self.census.handle,
        }
        replica.local.packs.fetch = self.reader.fetch
        replica.local.packs.start_blocks = BlockReader(
            replica, client.own_blocks, self.reader
        ).start
        replica.local.damage.on_pack = self._pack_damaged
        self._replica = replica
        self._pressure = Pressure(replica)
        self._gate = replica.gate
        self._groups: dict[Group, _Tended] = {}
        self._epoch = 0
        self._runs: frozenset[int] = frozenset()
        self._size = 0
        self._is_running = False

    def map_changed(self) -> None:
        """Begin to work once there is a cold pool."""
        if self._gate.map.cold and self._gate.is_known and not self._is_running:
            self._is_running = True
            nursery = self._replica.requests.nursery
            nursery.start_soon(self.policies.run)
            # Apart: a pass that waits for shards must not keep space from being freed.
            nursery.start_soon(self._repeat, self._passes)
            nursery.start_soon(self._repeat, self._censuses)

    def status(self) -> dict[str, Any]:
        """Return this node's part of packing, for STATUS."""
        self._follow_map()
        now, groups, count = trio.current_time(), self._groups, self.census.count
        stored = self._replica.store.groups
        record = self._replica.local.damage
        lost = Counter(each.group for each in record.final(LOST_PACK))
        # Only the census counts what the record has no room for.
        lost |= Counter(
            {g: count.lost.get(g, 0) for what, g in record.overflow if what == LOST_PACK}
        )
        passes = [tended.packing for tended in groups.values()]
        censuses = [tended.census for tended in groups.values()]
        return {
            **asdict(self.packer.totals),
            "dropped": self.census.dropped,
            "degraded_reads": self.reader.degraded,
            "lost_packs": sum(lost[group] for group in groups),
            "waiting_packs": [
                (*stripe, packs)
                for group in groups
                for stripe, packs in count.waiting.get(group, {}).items()
            ],
            "uncounted_groups": sum(
                stored.may_have_packs(*group) for group in groups.keys() - count.counted
            ),
            "groups_due": sum(chore.due <= now for chore in passes),
            "packing_waits": sorted({chore.waits for chore in passes} - {""})[:3],
            "removal_waits": sorted({chore.waits for chore in censuses} - {""})[:3],
        }

    def recount(self, pg: int, vanished: bool, strays: Collection[int] = ()) -> None:
        """Take a census soon, since shards of a stripe have gone or come, or lie at `strays`."""
        for group in groups_of_stripe(self._gate.map, pg):
            if tended := self._groups.get(group):
                if strays:
                    known = self.census.strays.setdefault(group, set())
                    if known.issuperset(strays) and tended.census.retry_s:
                        continue  # Retries keep their pace: they may ask all nodes.
                    known.update(strays)
                tended.census.wake()
                if vanished:
                    self.census.count.counted.discard(group)

    def _wake_passes(self) -> None:
        for tended in self._groups.values():
            tended.packing.wake()

    async def _repeat(self, work: Callable[[], Awaitable[bool]]) -> None:
        """Do some work at each tick, and again at once if it says that there is more."""
        try:
            with suppress(ShortageError):  # Then it is recorded before the first adoption.
                await self._replica.local.disk.write(
                    self._replica.directory.raise_format, "has_packs"
                )
            while True:
                if not await work():
                    await sleep_about(TICK_S)
        except DiskError as error:
            self._replica.local.disk.failed(error)

    async def _passes(self) -> bool:
        has_more = False
        # What clients wrote is seen well before it is due, and no more often than needed for that.
        look_s = max(TICK_S, min(self.policies.shortest_s, PRESSED_AFTER_S) / 2)
        for group, tended in self._mine():
            now = trio.current_time()
            if (
                tended.packing.due <= now
                or (tended.is_written and tended.passed + look_s <= now)
                or (self._may_free(tended) and await self._is_urgent(group))
            ):
                has_more |= await self._pass(group, tended, look_s)
        return has_more

    def _may_free(self, tended: _Tended) -> bool:
        """Return whether an early pass is affordable, and could find discarded blocks."""
        rested = tended.passed + URGENT_REST * tended.cost_s * len(self._groups)
        return (tended.is_written or tended.has_waste) and rested <= trio.current_time()

    async def _is_urgent(self, group: Group) -> bool:
        has_packs = bool(self._replica.store.groups.packs(*group))
        return has_packs and await self._pressure.is_high(group[1])

    async def _censuses(self) -> bool:
        for group, tended in self._mine():
            if tended.census.due <= trio.current_time():
                await self._take_census(group, tended.census)
        return False

    def _pack_damaged(self, group: Group) -> None:
        """Have a pass take its blocks from other members, or move what is left to a new pack."""
        if tended := self._groups.get(group):
            tended.has_loss = True
            tended.packing.wake()

    def _mine(self) -> Iterator[tuple[Group, _Tended]]:
        """Note what has happened, and yield each group while this node is its first member."""
        self._follow_map()
        stored = self._replica.store.groups
        released = stored.take_released() & self._groups.keys()
        for group in released:
            self._groups[group].census.wake()
        # What is left of a deleted object's pack may be worth repacking.
        for group in released | (stored.take_written() & self._groups.keys()):
            self._groups[group].is_written = True
        for group, tended in self._groups.items():
            if self._gate.map.cold and self._gate.sync_members(*group)[:1] == (self._gate.node,):
                yield group, tended

    def _follow_map(self) -> None:
        cluster_map, gate = self._gate.map, self._gate
        if cluster_map.epoch == self._epoch:
            return
        self._epoch = cluster_map.epoch
        nodes = cluster_map.nodes.values()
        runs = frozenset(node.incarnation for node in nodes if node.state is not NodeState.DOWN)
        former, self._groups = self._groups, {}
        count, everywhere = self.census.count, is_full_mesh(cluster_map, gate.node)
        count.counted.intersection_update(former)
        has_changed = (runs, len(nodes)) != (self._runs, self._size)
        started, self._runs, self._size = runs - self._runs, runs, len(nodes)
        for copies, pg in cluster_map.groups_of(gate.node):
            members = cluster_map.pools[copies][pg]
            if members.sync[:1] != (gate.node,):
                continue
            tended = former.get((copies, pg)) or _Tended(_Chore(), _Chore())
            self._groups[copies, pg] = tended
            stripes = tuple(pool.stripes[pg] for pool in cluster_map.cold.values())
            near = runs if everywhere else runs_of(cluster_map, (copies, pg))
            if started & near:  # It may have come back without its shards.
                count.counted.discard((copies, pg))
            surroundings = (
                members.changed,
                members.sync,
                members.away,
                stripes,
                near,
                everywhere and len(nodes),
                cluster_map.restore,
            )
            if surroundings != tended.surroundings:
                tended.surroundings = surroundings
                tended.packing.wake()
                tended.census.wake()
            elif has_changed and (tended.census.waits or (copies, pg) in count.searching):
                tended.packing.wake()  # Any node may be the one that it needs.
                tended.census.wake()

    async def _pass(self, group: Group, tended: _Tended, look_s: float) -> bool:
        """Give a group its pass; return whether it has more to do."""
        is_urgent = await self._is_urgent(group)
        if self._gate.sync_members(*group)[:1] != (self._gate.node,):
            return False
        chore, members = tended.packing, self._gate.map.pools[group[0]][group[1]]
        tended.passed, tended.is_written, tended.has_waste = trio.current_time(), False, False
        chore.begin()
        if self.policies.setting.paused or not self._replica.store.groups.has_objects(*group):
            chore.end()
            return False
        if members.joining or members.away:
            chore.end("a group lacks a member")
            return False
        if tended.has_loss:
            tended.sound, tended.has_loss = (), False
        parts = self.policies, self.packer, self.adoption
        try:
            outcome = await GroupPass(self._replica, *parts, group, tended.sound, is_urgent).run()
        except SheepError as error:
            self._raise_if_final(error)
            chore.end(str(error))
            return False
        tended.sound, tended.has_waste = outcome.sound, outcome.has_waste
        if outcome.packs:
            chore.retry_s = 0.0  # It may have made the room that the rest waits for.
        else:
            tended.cost_s = trio.current_time() - tended.passed
        chore.end(outcome.waits)
        chore.due = min(chore.due, trio.current_time() + max(outcome.due - time.time(), look_s))
        if outcome.changes:
            tended.census.wake()  # A pack that was not adopted leaves shards.
        if has_more := outcome.is_cut and not outcome.waits:
            chore.wake()
        return has_more

    async def _take_census(self, group: Group, chore: _Chore) -> None:
        chore.begin()
        try:
            chore.end(is_done=await self.census.take(group))
        except SheepError as error:
            self._raise_if_final(error)
            log.debug("no census of group %s: %s", group, error)
            chore.end(str(error))

    def _raise_if_final(self, error: SheepError) -> None:
        if isinstance(error, DiskError) and self._replica.store.health.failed is not None:
            raise error
