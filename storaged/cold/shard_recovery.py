"""Keeping this node's slots complete, and knowing what they lack: which shards to get or give up.

Always holds:
- A slot is reported as filled only after its former node or k holders have listed their shards as
  of the stripe's epoch, and all that can be decoded of its shards of those packs is here.
- Out of reach is not lost (C6): a pack is beyond recovery only if every filled slot has answered.
  With fewer than k shards it then blocks no slot, since a packer that was killed leaves the like.
  With k or more, of which too few are good, it waits for former nodes, until they are removed.
- What a node finds in a slot that it is given counts only once it is verified.
- A shard is given up only if its slot is filled (I4), or the map says that its pool was deleted.
- Counting goes before repairs, which may take hours. Until a slot is counted, STATUS says so.
- A node with no cold pool, or with unchanged stripes, does nothing (I16).
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Any

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import (
    CorruptError,
    DiskError,
    ObjectNotFoundError,
    RetryableError,
    SheepError,
)
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.heartbeat import is_full_mesh
from sheepfs.core.map_delta import changed_rows
from sheepfs.core.splitting import groups_of_stripe
from sheepfs.core.stripes import ColdPool, Stripe
from sheepfs.runtime.turns import Turn
from storaged.cold.pack_format import pool_of_pack
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_repair import ShardRepair
from storaged.cold.shard_search import Place, up_nodes
from storaged.cold.shard_server import ShardServer
from storaged.cold.shard_watch import ShardWatch
from storaged.cold.shards import ShardName
from storaged.cold.stripe_listing import StripeListing, list_stripe
from storaged.recovery.progress import Progress
from storaged.replica.damage import SHARD
from storaged.replica.joining import JoinedGroup
from storaged.replica.replica import Replica
from storaged.store.disk import NoDescriptorsError

log = logging.getLogger(__name__)

RETRY_S = 0.5
LONGEST_RETRY_S = 30.0
OFFER_AFTER_S = 30.0
"""Strays that their slot's node lacks are mostly garbage, so a census gets its chance first."""

Group = tuple[int, int]
"""A cold pool, and the number of a stripe."""


@dataclass(slots=True)
class _State:
    """What this node knows of its part of one stripe."""

    settled: Stripe | None = None
    """The stripe as it was when there was last nothing left to do for it."""
    filled: Stripe | None = None
    """Likewise for its slot alone: strays may have to wait for that being reported."""
    events: int = 0
    """Reasons to look again; one that comes during an attempt outlasts it."""
    missing: int | None = None
    """Shards that its slot lacks, or has damaged, and could get; None: they are not counted."""
    unheard: set[int] = field(default_factory=set)
    """Nodes that were down at that count, and may show that more is missing."""
    strays_since: float | None = None
    offered: float = -inf
    """When it last offered its strays. Offers wake nodes, which may have some to offer in turn."""
    reported: float = -inf
    """When it last told the census of them."""
    sources: set[int] = field(default_factory=set)
    """More nodes to list."""
    vanished: bool | None = None
    """Files have gone (True) or come (False), and the census has yet to hear of it."""
    verified: set[ShardName] = field(default_factory=set)
    """What the next attempt need not read again."""
    waits: str = ""
    lock: trio.Lock = field(default_factory=trio.Lock)

    def unsettle(self) -> None:
        self.settled = self.filled = None
        self.events += 1


class ShardRecovery:
    """Follows the stripes for one node. `tell_filled` reports filled slots to the leader."""

    def __init__(
        self, replica: Replica, tell_filled: Callable[[list[JoinedGroup]], Awaitable[None]]
    ) -> None:
        self.server = server = ShardServer(replica)
        self.client = ShardClient(replica.local, server)
        self.watch = ShardWatch(replica, server.store, self._take_surprises)
        self.on_found: Callable[[], None] = lambda: None
        self.on_repaired: Callable[[], None] = lambda: None
        """For each damaged shard. A missing one may just be on its way, and does not count."""
        self._repair = ShardRepair(replica, server, self.client, self._count_repair)
        server.on_damage, server.on_drop = self._found_damage, self._repair.forget
        server.on_absent, server.on_sources = self.watch.look_soon, self._look_again
        self._found = self._repaired = 0
        self._local = replica.local
        self._gate = replica.gate
        self._tell_filled = tell_filled
        self._states: dict[Group, _State] = defaultdict(_State)
        self._known: Mapping[int, ColdPool] | None = None
        self._unsettled: set[Group] = set()
        """Includes each stripe that is not settled as it is now."""
        self._to_count: set[Group] = set()
        self._progress = Progress()
        self._cleared: set[int] = set()
        """Deleted pools of which nothing is left here."""
        self._wake = trio.Event()

    # -- reasons to look ----------------------------------------------------------------------

    def map_changed(self) -> None:
        """Look at the stripes again."""
        if self._gate.is_known:
            cluster_map = self._gate.map
            known, self._known = self._known, cluster_map.cold
            for number, pool in cluster_map.cold.items():
                before = known[number].stripes if known and number in known else ()
                for pg in changed_rows(before, pool.stripes):
                    if known is not None and pg >= len(before) and not cluster_map.restore:
                        self._states[number, pg].missing = 0  # A new stripe has no packs.
                    self._to_count.add((number, pg))
                    self._unsettled.add((number, pg))
            for group in self._stripes():
                state = self._states[group]
                if any(_is_up(cluster_map, node) for node in state.unheard):
                    state.missing, state.unheard = None, set()
                    self._look_again(group)
        if self._gate.map.cold or self._gate.map.deleted_cold - self._cleared:
            self._wake.set()

    def _look_again(self, group: Group, sources: Collection[int] = ()) -> None:
        self._states[group].unsettle()
        self._unsettled.add(group)
        self._states[group].sources.update(sources)
        self._to_count.add(group)
        self._wake.set()

    def _found_damage(self, name: ShardName) -> None:
        if name not in self._repair.damaged:
            log.error("%s is damaged", name.path)
            self._repair.note(name)
            self._found += 1
            self.on_found()
            self._states[name.group].unsettle()
            self._unsettled.add(name.group)
            self._wake.set()

    def _count_repair(self) -> None:
        self._repaired += 1
        self.on_repaired()

    def _take_surprises(self) -> None:
        for group, vanished in self.server.store.take_surprises():
            state = self._states[group]
            state.vanished = state.vanished or vanished
            if vanished:
                log.error("shards of pool %d, stripe %d have vanished", *group)
                state.missing = None
            self._look_again(group)

    # -- what others are told -----------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """Return damage and gaps, for STATUS; see `sheepfs.admin.nodes.shard_gaps`."""
        self._take_surprises()
        me, repair = self._gate.node, self._repair
        damaged = {name.group for name in repair.damaged - repair.beyond_repair.keys()}
        gaps, strays = [], []
        for group, stripe in self._stripes().items():
            state = self._states[group]
            is_holder = any(slot.holder == me for slot in stripe.slots)
            if is_holder and (state.missing != 0 or group in damaged):
                gaps.append((*group, 1 if state.missing == 0 else state.missing))
            may_have = state.missing is None or self.server.store.expected(*group)
            is_unseen = may_have and me not in stripe.nodes and state.settled != stripe
            if state.strays_since is not None or is_unseen:
                strays.append(group)
        self._progress.waits = "".join(self.waits())
        return {
            "damaged_shards": self._found,
            "repaired_shards": self._repaired,
            "unrepaired_shards": max(len(repair.damaged), len(self._local.damage.of(SHARD))),
            "missing_shards": sum(count or 0 for *_, count in gaps),
            "gaps": gaps,
            "strays": strays,
            "withheld": [],  # A released key. No supported version withholds a shard.
            "recovery": self._progress.status(trio.current_time()),
        }

    def _stripe(self, number: int, pg: int) -> Stripe | None:
        """Return None if the pool is deleted, or a restored map lacks the split that added it."""
        pool = self._gate.map.cold.get(number)
        return pool.stripes[pg] if pool and pg < len(pool.stripes) else None

    def _stripes(self) -> dict[Group, Stripe]:
        """Return this node's stripes, and those of which it may have strays."""
        pools = self._gate.map.cold
        groups = self._unsettled.union(self._gate.map.stripes_of(self._gate.node))
        if self._known is not pools:  # The map does not name this run.
            groups = {(n, pg) for n, pool in pools.items() for pg in range(len(pool.stripes))}
        return {
            (n, pg): pools[n].stripes[pg]
            for n, pg in sorted(groups)
            if n in pools and pg < len(pools[n].stripes)
        }

    def groups(self) -> list[Group]:
        """Return (pool, pg) of the stripes in which this node has a filled slot."""
        return [g for g, stripe in self._stripes().items() if self._gate.node in _filled_by(stripe)]

    def filled(self) -> list[JoinedGroup]:
        """Return the stripes in which this node's slot is complete, though the map says not."""
        return [
            JoinedGroup(*group, stripe.changed)
            for group, stripe in self._stripes().items()
            if self._is_filling(stripe) and self._states[group].filled == stripe
        ]

    def _is_filling(self, stripe: Stripe) -> bool:
        return any(slot.node == self._gate.node and not slot.is_filled for slot in stripe.slots)

    def waits(self) -> list[str]:
        """Say why stripes are not complete here (I12)."""
        waits = [state.waits for state in self._states.values() if state.waits]
        return [f"{len(waits)} stripes wait: {'; '.join(sorted(set(waits))[:3])}"] if waits else []

    # -- the work -----------------------------------------------------------------------------

    async def run(self) -> None:
        """Work whenever a stripe changes or a shard is damaged, until cancelled."""
        retry_s = inf
        self.map_changed()
        while True:
            with trio.move_on_after(retry_s):
                await self._wake.wait()
            is_news, self._wake = self._wake.is_set(), trio.Event()
            if self._gate.is_known and await self._round():
                retry_s = inf
            else:
                retry_s = RETRY_S if is_news else min(2 * retry_s, LONGEST_RETRY_S)

    async def _round(self) -> bool:
        """Settle the stripes that need it, unfilled slots first; return whether all is done."""
        await self._count_due()
        due = [(g, s) for g, s in self._stripes().items() if self._states[g].settled != s]
        self._unsettled = {group for group, _ in due}
        due.sort(
            key=lambda each: (not self._is_filling(each[1]), not self._states[each[0]].missing)
        )
        is_done, reported = True, trio.current_time()
        for group, _ in due:
            is_done &= await self._attempt(group)
            if trio.current_time() > reported + RETRY_S:
                await self._report()
                reported = trio.current_time()
        for pool in sorted(self._gate.map.deleted_cold - self._cleared):
            is_done &= await self._clear(pool)
        return not await self._report() and is_done

    async def _clear(self, pool: int) -> bool:
        """Forget a deleted pool, of which a node that was away may have shards; False: later."""
        for group in [group for group in self._states if group[0] == pool]:
            self._progress.expect((*group, 0), 0, 0, trio.current_time())
            del self._states[group]
        try:
            names = await self._local.disk.read(lambda: list(self.server.store.of_pool(pool)))
            if pool in self._gate.map.deleted_cold:
                await self.server.drop(names)
                self._cleared.add(pool)
        except SheepError as error:
            self._failed(f"deleted pool {pool}", error)
        return pool in self._cleared

    def _failed(self, what: str, error: SheepError) -> None:
        if isinstance(error, DiskError):
            self._local.disk.failed(error)
        log.debug("%s: %s", what, error)

    async def _report(self) -> bool:
        if filled := self.filled():
            await self._tell_filled(filled)
        return bool(filled)

    async def _count_due(self) -> None:
        """Count the stripes that may have changed; those that lack nothing are settled by that."""
        for group in sorted(self._to_count):
            state = self._states[group]
            if group not in self._to_count or state.lock.locked():
                continue
            async with state.lock:
                try:
                    events = state.events
                    found, lacking = await self._count(group, state)
                    has_work = lacking or found.strays or self._is_filling(found.stripe)
                    if not has_work and state.events == events:
                        self._check_complete(found, state)
                        state.settled, state.waits = found.stripe, ""
                except SheepError as error:
                    self._failed(f"stripe {group}", error)

    async def _count(self, group: Group, state: _State) -> tuple[StripeListing, list[ShardName]]:
        """List a stripe, and note its gaps; also return what this node's slot lacks."""
        self._to_count.discard(group)
        self._unsettled.add(group)
        cluster_map, repair = self._gate.map, self._repair
        if self._stripe(*group) is None:
            raise RetryableError(f"stripe {group[1]} of cold pool {group[0]} is gone")
        damaged = {name for name in repair.damaged if name.group == group}
        found = await list_stripe(self.client, cluster_map, self._gate.node, group, state.sources)
        self._take_surprises()
        await self._tell_census(group, state)
        for name in damaged - found.here:
            repair.forget(name)
        lacking, missing, turn = [], 0, Turn()
        for pack, places in found.places.items() if found.own is not None else ():
            await turn.give_way()
            name = ShardName(group[1], pack, found.own or 0)
            if name not in found.here or name in repair.damaged:
                lacking.append(name)
                if name not in repair.beyond_repair:
                    missing += repair.is_worth_trying(name, found.code, places)
        if missing or found.own is None or found.answered >= self._awaited(found, state):
            state.missing = missing
            state.unheard = set() if found.own is None else found.stripe.nodes - up_nodes(found.map)
        work = missing if found.slot.node == self._gate.node else 0
        now = trio.current_time()
        self._progress.expect((*group, 0), work, work * OBJECT_SIZE // found.code.data, now)
        state.strays_since = (state.strays_since or now) if found.strays else None
        return found, lacking

    def _awaited(self, found: StripeListing, state: _State) -> set[int]:
        return (found.stripe.nodes | state.sources) & up_nodes(found.map)

    def _check_complete(self, found: StripeListing, state: _State) -> None:
        """Raise RetryableError unless a listing has shown all that this node's slot may lack."""
        if found.own is not None:
            found.check_answered(self._awaited(found, state))
        if state.vanished is not None:
            raise RetryableError("the census has not heard of the change")

    async def _tell_census(self, group: Group, state: _State) -> None:
        if (vanished := state.vanished) is not None:
            state.vanished, cluster_map = None, self._gate.map
            groups = groups_of_stripe(cluster_map, group[1])
            firsts = {n for pool, pg in groups for n in cluster_map.pools[pool][pg].sync[:1]}
            try:
                for node in sorted(firsts & up_nodes(cluster_map)):
                    await self.client.hint(node, *group, vanished=vanished)
            except RetryableError:
                state.vanished = state.vanished or vanished

    async def _attempt(self, group: Group) -> bool:
        """Get what this node's slot lacks, and give up what is another's; return whether done."""
        state = self._states[group]
        async with state.lock:
            if (stripe := self._stripe(*group)) is None:
                return True
            events, state.waits, state.settled = state.events, "", None
            try:
                found, lacking = await self._count(group, state)
                await self._settle(found, lacking, state)
            except SheepError as error:
                self._failed(f"stripe {group}", error)
                if state.missing or (self._is_filling(stripe) and state.filled != stripe):
                    state.waits = str(error)
                return False
            state.verified.clear()
            if state.events == events:
                state.settled, state.sources = found.stripe, set()
            return True

    async def _settle(self, found: StripeListing, lacking: list[ShardName], state: _State) -> None:
        events, state.filled = state.events, None
        # First, since it makes room; but a node that does not answer must not delay repairs.
        with suppress(RetryableError):
            await self._release(found, state)
        if found.slot.node == self._gate.node:
            if not found.slot.is_filled:
                await self._verify(found, state)
            await self._fill(found, lacking, state)
            if state.events == events:
                state.filled = found.stripe
        self._check_complete(found, state)
        if state.strays_since is not None:
            raise RetryableError("shards of other slots are still needed")

    async def _verify(self, found: StripeListing, state: _State) -> None:
        for name in sorted(name for name in found.here - state.verified if name.slot == found.own):
            with suppress(CorruptError):
                await self.server.read(name)
            state.verified.add(name)

    async def _release(self, found: StripeListing, state: _State) -> None:
        """Give up the strays that their slots' nodes have, and offer them the others."""
        needy, turn = set(), Turn()
        for name in found.strays:
            await turn.give_way()
            await self._count_due()
            slot = found.stripe.slots[name.slot]
            holder = slot.node if slot.is_filled else None
            if not (
                holder is not None
                and Place(name.slot, holder) in found.places[name.pack]
                and await self._repair.release(name, found.code, found.stripe, holder)
            ):
                needy.add(slot.node)
        me = found.map.nodes.get(self._gate.node)
        is_leaving = me is not None and me.state is NodeState.DRAINING
        since = max(state.offered, -inf if is_leaving else state.strays_since or 0)
        if not needy:
            state.strays_since = None
            return
        await self._report_strays(found, state)
        if trio.current_time() >= since + OFFER_AFTER_S:
            state.offered = trio.current_time()
            for node in sorted(found.answered & needy):
                await self.client.hint(node, *found.group, sources=[self._gate.node])

    async def _report_strays(self, found: StripeListing, state: _State) -> None:
        """Tell the groups that may drop them; repeatedly, since their first members change."""
        cluster_map, me, pg = self._gate.map, self._gate.node, found.group[1]
        if trio.current_time() < state.reported + OFFER_AFTER_S or is_full_mesh(cluster_map, me):
            return
        state.reported = trio.current_time()
        firsts = {n for of in cluster_map.pools.values() if pg < len(of) for n in of[pg].sync[:1]}
        for node in sorted(firsts & up_nodes(cluster_map)):
            with suppress(RetryableError):
                await self.client.hint(node, *found.group, vanished=False, sources=[me])

    async def _fill(self, found: StripeListing, lacking: list[ShardName], state: _State) -> None:
        """Complete this node's slot. Raises SheepError if that cannot be done now."""
        code, stripe, others = found.code, found.stripe, found.answered - {self._gate.node}
        holders = sum(slot.holder in others for slot in stripe.slots)
        if not found.slot.is_filled and found.slot.former not in others and holders < code.data:
            raise RetryableError("too few of their nodes answer")
        waiting: SheepError | None = None
        turn = Turn()
        for name in lacking:
            await turn.give_way()
            await self._count_due()
            places, size = found.places[name.pack], 0
            try:
                if self._repair.is_worth_trying(name, code, places):
                    was_missing = name not in self._repair.beyond_repair
                    size = await self._repair.restore(name, code, stripe, places)
                    state.verified.add(name)
                    state.missing = state.missing and state.missing - was_missing
                    now = trio.current_time()
                    self._progress.done((*found.group, 0), OBJECT_SIZE // code.data, size, now)
                if not size:
                    was_whole = len({place.slot for place in places}) >= code.data
                    found.check_answered(stripe.nodes if was_whole else _filled_by(stripe))
            except RetryableError as error:
                waiting = error  # Other packs must not wait for this one.
        if not state.missing:
            self._progress.expect((*found.group, 0), 0, 0, trio.current_time())
        if waiting:
            raise waiting

    # -- scrubbing ----------------------------------------------------------------------------

    async def settle(self, pool: int, pg: int) -> bool:
        """Compare a stripe with its other nodes now, and repair it; return whether that is done."""
        if not (is_done := await self._attempt((pool, pg))):
            self._wake.set()
        return is_done

    async def packs(self, pool: int, pg: int, least: int) -> list[int]:
        """Return the packs of a stripe that have a shard here, from an id on. Raises DiskError."""
        names = []
        with suppress(NoDescriptorsError):
            names = await self._local.disk.read(self.server.store.names, pool, pg)
        self._take_surprises()
        return sorted({name.pack for name in names if name.pack >= least})

    async def check(self, pg: int, pack: int) -> int:
        """Verify this node's shard of a pack on the disk; return the bytes read (DiskError)."""
        stripe, size = self._stripe(pool_of_pack(pack), pg), 0
        for index, slot in enumerate(stripe.slots if stripe else ()):
            if self._gate.node in (slot.node, slot.holder):
                name = ShardName(pg, pack, index)
                try:
                    with suppress(ObjectNotFoundError):
                        size = len(await self.server.read(name))
                except (CorruptError, NoDescriptorsError):
                    if self._repair.beyond_repair.get(name):
                        self._repair.beyond_repair[name] = set()  # It may have new damage.
                        self._look_again(name.group)
                    return 0
                self._repair.forget(name)
        self._local.damage.solved(pack, SHARD)
        return size


def _is_up(cluster_map: ClusterMap, node: int) -> bool:
    return node in cluster_map.nodes and cluster_map.nodes[node].state is not NodeState.DOWN


def _filled_by(stripe: Stripe) -> set[int]:
    return {slot.node for slot in stripe.slots if slot.is_filled and slot.node is not None}
