"""Keeping the record of damage true: each entry is examined again and again, until it ends.

Always holds:
- An entry is examined soon after its data or its group changes, and else every `RETRY_S`. So it
  ends by itself when the data is repaired, overwritten or deleted, even while scrubbing is paused.
- All `sync` members hear of a final entry, and a node that leaves a group hands its entries over.
  They take that as a hint, and look for themselves.
- With an empty record, nothing runs (I16).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Hashable, Iterable
from dataclasses import dataclass, field, replace
from math import inf

import trio

from sheepfs.core.errors import MALFORMED, DiskError, SheepError, UsageError
from sheepfs.core.geometry import OBJECT_SIZE, layer_of, tag_of
from sheepfs.core.splitting import groups_of_pack, groups_of_stripe, stripe_of
from sheepfs.core.stripes import COLD_POOLS, is_pack
from sheepfs.core.wire import Buffer, Header
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.roots import Roots
from sheepfs.net.damage_queries import WHOLE_GROUP, Entry, parse_entries, tell
from sheepfs.runtime.turns import Turn
from storaged.cold.pack_format import copies_of_pack
from storaged.cold.shard_recovery import ShardRecovery
from storaged.net.server import Client, json_object
from storaged.recovery.issued_fences import issued_fences
from storaged.recovery.losses import accept_losses
from storaged.replica import damage
from storaged.replica.damage import (
    DAMAGED,
    LOST_PACK,
    MISSING,
    SHARD,
    UNEQUAL,
    Group,
    Problem,
)
from storaged.replica.replica import Replica
from storaged.scrub import examining, selfcheck
from storaged.scrub.agreement import Agreement
from storaged.store.rewind import is_void

log = logging.getLogger(__name__)

TICK_S = 1.0
MISSING_REST = 50
"""Maps change unseen, so they are polled for missing objects: one part in so many of the time."""


@dataclass(slots=True)
class _Watch:
    """What the keeper knows of an entry's last examination.

    Attributes:
        users: the objects that name a pack.
        told: the members that have heard of it.
        is_worn: a shard of the pack is beyond repair.
    """

    examined: float
    rest_s: float
    stamp: Hashable = None
    users: list[int] = field(default_factory=list)
    told: tuple[int, ...] = ()
    is_worn: bool = False


@dataclass(slots=True)
class _Round:
    """What the examinations of one round share."""

    users: dict[Group, dict[int, list[int]]] = field(default_factory=dict)
    families: dict[int, Roots] = field(default_factory=dict)
    missing_s: float = 0.0


class DamageKeeper:
    """Tends one node's record, and answers DAMAGE. `pace` sleeps for the bytes that were read."""

    def __init__(
        self,
        replica: Replica,
        catalog: Catalog,
        own: selfcheck.SelfCheck,
        agreement: Agreement,
        shards: ShardRecovery | None,
        pace: Callable[[int], Awaitable[None]],
    ) -> None:
        self._replica = replica
        self._gate = replica.gate
        self._record = replica.local.damage
        self._catalog = catalog
        self._own = own
        self._agreement = agreement
        self._shards = shards
        self._pace = pace
        self._watches: dict[tuple[int, str], _Watch] = {}
        self._missing_rest_s = 0.0

    async def run(self) -> None:
        """Work until cancelled. Raises DiskError."""
        record = self._record
        while True:
            self._watches = {key: w for key, w in self._watches.items() if record.get(*key)}
            if not (len(record) or record.overflow):
                await record.changed.wait()
            await trio.sleep(min(TICK_S, selfcheck.AGAIN_S))
            if self._gate.is_known:
                await self._round()

    def retry_now(self) -> None:
        """Have the next round examine everything."""
        for watch in self._watches.values():
            watch.examined = -inf

    def _watch(self, oid: int, what: str) -> _Watch:
        # Members that repair an object at the same time refuse each other.
        rest_s = selfcheck.AGAIN_S * (1 + self._gate.node % 4 / 4) if what == DAMAGED else 0.0
        return self._watches.setdefault((oid, what), _Watch(trio.current_time(), rest_s))

    async def _round(self) -> None:
        shared, turn = _Round(), Turn()
        # Marks that were saved, or handed over, may be older than the map.
        self._record.follow_splits(self._gate.map, self._replica.store.groups.has_objects)
        for problem in map(self._regrouped, self._record):
            await turn.give_way()
            watch = self._watch(problem.oid, problem.what)
            if self._record.get(problem.oid, problem.what) and self._is_due(problem, watch):
                watch.stamp = self._stamp(problem, watch)
                await self._attempt(self._tend(problem, watch, shared))
                watch.examined = trio.current_time()
                watch.rest_s = min(max(2 * watch.rest_s, selfcheck.AGAIN_S), selfcheck.RETRY_S)
        self._missing_rest_s = MISSING_REST * shared.missing_s or self._missing_rest_s
        for what, group in sorted(self._record.overflow):
            await self._attempt(self._refill(what, group))

    def _regrouped(self, problem: Problem) -> Problem:
        """Move the entry of a pack from before a split to the child that names it."""
        pack, named_by = problem.oid, self._replica.store.groups.names_pack
        if self._gate.map.splits and problem.group and self._record.get(pack, LOST_PACK) is problem:
            for group in groups_of_pack(self._gate.map, problem.group[1], pack):
                if group != problem.group and named_by(*group, pack):
                    self._record.add(problem := replace(problem, group=group))
        return problem

    async def _attempt(self, work: Awaitable[None]) -> None:
        try:
            await work
        except SheepError as error:
            if isinstance(error, DiskError) and self._replica.store.health.failed is not None:
                raise
            log.debug("damage is not examined now: %s", error)

    def _is_due(self, problem: Problem, watch: _Watch) -> bool:
        rest_s = watch.rest_s
        if problem.what == MISSING and problem.is_final:
            rest_s = max(selfcheck.AGAIN_S, min(rest_s, self._missing_rest_s))
        elif watch.stamp is not None and watch.stamp != self._stamp(problem, watch):
            is_gone = not any(map(self._replica.store.has, watch.users or [problem.oid]))
            rest_s = 0.0 if is_gone else selfcheck.AGAIN_S
        return trio.current_time() >= watch.examined + rest_s

    def _stamp(self, problem: Problem, watch: _Watch) -> Hashable:
        """Return what changes whenever an examination may have another result."""
        pool, pg = self._entry(problem)[2:]
        at = stripe_of(self._gate.map, pg, problem.oid) if is_pack(problem.oid) else pg
        store = self._replica.store
        objects = map(store.get, watch.users or [problem.oid])
        return (
            self._gate.sync_members(pool, pg),
            tuple(cold.stripes[at : at + 1] for cold in self._gate.map.cold.values()),
            tuple(
                each and (each.version, each.damaged, store.packs_of(each.oid)) for each in objects
            ),
        )

    def _entry(self, problem: Problem) -> Entry:
        pool, pg = self._record.group_of(problem)
        copies = copies_of_pack(problem.oid) if problem.what == SHARD else pool
        return Entry(problem.what, problem.oid, copies, pg)

    # -- examining ----------------------------------------------------------------------------

    async def _tend(self, problem: Problem, watch: _Watch, shared: _Round) -> None:
        entry = what, oid, pool, pg = self._entry(problem)
        sync = self._gate.sync_members(pool, pg)
        if await self._hand_over(entry):
            self._record.solved(oid, what)
        elif what == SHARD and self._shards:
            await self._pace(await self._shards.check(pg, oid))
            groups = groups_of_pack(self._gate.map, pg, oid)
            sync = tuple({n: None for group in groups for n in self._gate.sync_members(*group)})
            watch.told = ()  # Members keep no entry of a pack whose used blocks are all good.
        elif self._gate.node not in sync:
            return
        elif what == DAMAGED:
            await self._pace(await self._own.check(oid))
        elif what == UNEQUAL:
            await self._agreement.compare(pool, pg, only=[oid])
        elif what == MISSING:
            await self._examine_missing(oid, shared)
        elif what == LOST_PACK:
            await self._examine_pack(problem, watch, shared)
        now = self._record.get(oid, what)
        if now and now.is_final and what != UNEQUAL and watch.told != sync:
            await self._tell(sync, entry)
            watch.told = sync

    async def _examine_missing(self, oid: int, shared: _Round) -> None:
        if self._replica.store.has(oid):
            self._record.solved(oid, MISSING)
            return
        began, layer = trio.current_time(), layer_of(oid)
        if not any(layer in roots.layers for roots in shared.families.values()):
            families = await self._catalog.roots.of_layers([layer])
            # Without a recovery, a layer lacks its record only after reclaim has freed it.
            if not families and (self._gate.map.chain or is_void(layer)):
                families = await self._catalog.roots.of_tag(tag_of(layer))
            shared.families |= families
        if await examining.is_missing(self._replica, shared.families, oid):
            self._report(Problem(oid, MISSING, "a map names it, and no member has it"))
        else:
            self._record.solved(oid, MISSING)
        shared.missing_s += trio.current_time() - began

    async def _examine_pack(self, problem: Problem, watch: _Watch, shared: _Round) -> None:
        pack, group = problem.oid, self._record.group_of(problem)
        if group not in shared.users:
            shared.users[group] = await examining.pack_users(self._replica, group)
        if self._regrouped(problem) is not problem:
            return  # The group was split meanwhile.
        watch.users = shared.users[group].get(pack, [])
        watch.stamp = self._stamp(problem, watch)
        if lost := await examining.lost_blocks(self._replica, group, pack, watch.users):
            detail = f"{len(lost)} blocks in use cannot be decoded"
            self._report(Problem(pack, LOST_PACK, detail, group=group))
        else:
            self._record.solved(pack, LOST_PACK)
            if watch.users and (watch.is_worn or problem.is_final):
                self._record.want_repacked(pack, group)
        await self._pace(OBJECT_SIZE if watch.users else 0)

    def _report(self, problem: Problem) -> None:
        if self._record.add(problem):
            log.error("%s is lost: %s", problem.as_json()["object"], problem.detail)

    async def _refill(self, what: str, group: Group) -> None:
        """Once there is room, look for the entries that a group had no room for."""
        record, mark = self._record, (what, group)
        if await self._hand_over(Entry(what, WHOLE_GROUP, *group)):
            record.overflow.discard(mark)
            return
        may_check = what == SHARD or self._own.is_mine(*group)
        if not may_check or len(record.of(what)) > damage.MAX_PROBLEMS // 2:
            return
        refused = record.refused
        if what == SHARD and self._shards:
            for pack in await self._shards.packs(*group, 0):
                await self._pace(await self._shards.check(group[1], pack))
        elif what == UNEQUAL:
            await self._agreement.compare(*group)
        elif what == DAMAGED:
            for info in await self._replica.local.list_group(*group):
                await self._pace(await self._own.check(info.oid))
        elif what == LOST_PACK:
            shared = _Round({group: await examining.pack_users(self._replica, group)})
            for pack in shared.users[group]:
                problem = Problem(pack, what, group=group, is_final=False)
                await self._examine_pack(problem, _Watch(0.0, 0.0), shared)
        if record.refused == refused:
            record.overflow.discard(mark)

    # -- other nodes --------------------------------------------------------------------------

    async def _hand_over(self, entry: Entry) -> bool:
        """Pass on an entry if it is other nodes' business by now; return whether it is."""
        if entry.what == SHARD:
            return False
        me = self._gate.node
        for group in self._gate.map.pools.get(entry.pool, ())[entry.pg : entry.pg + 1]:
            if entry.what == UNEQUAL:
                keepers = heirs = group.sync[:1] if len(group.sync) > 1 else ()
            else:
                keepers, heirs = (*group.members, *group.away), group.sync
            if me in keepers:
                return False
            await self._tell(heirs, entry)
        return True

    async def _tell(self, nodes: Iterable[int], entry: Entry) -> None:
        for node in nodes:
            if node == self._gate.node:
                self._hear(entry)
            else:
                await tell(self._replica.peers.link(node), [entry])

    def _hear(self, entry: Entry) -> None:
        what, oid, pool, pg = entry
        is_group = 0 <= pg < len(self._gate.map.pools.get(pool, ()))
        if not (is_group and what in damage.KINDS and 0 <= oid < 1 << 64):
            return
        if oid == WHOLE_GROUP:
            self._record.overflowed(what, (pool, pg))
        elif is_pack(oid):
            self._record.examine_soon(oid, LOST_PACK, (pool, pg))
            self._watch(oid, LOST_PACK).is_worn |= what == SHARD
        elif what in damage.OF_OBJECTS:
            self._record.examine_soon(oid, what)

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """DAMAGE: examine an object, take or end entries, or reply with the record."""
        question = json_object(payload) if payload else {}
        if "examine" in question:
            self._replica.requests.answer(client, header, self._reply_blocks)
        elif "suspect" in question:
            try:
                entries = parse_entries(question["suspect"][: damage.MAX_PROBLEMS])
            except MALFORMED as error:
                raise UsageError(f"suspect is a list of [what, id, pool, pg]: {error}") from error
            for entry in entries:
                self._hear(entry)
            client.reply_json(header, [])
        elif question.get("accept") == "outdated":
            self._replica.requests.answer(client, header, self._accept)
        else:
            client.reply_json(header, self._entries())

    def _entries(self) -> list[Entry]:
        # The asker can confirm all else by reading.
        entries = [self._entry(p) for p in self._record if p.is_final or p.what != UNEQUAL]
        for what, (pool, pg) in sorted(self._record.overflow):
            groups = groups_of_stripe(self._gate.map, pg) if pool in COLD_POOLS else [(pool, pg)]
            entries += [Entry(what, WHOLE_GROUP, *group) for group in groups]
        return entries

    async def _accept(self, client: Client, header: Header) -> None:
        if self._gate.is_known:
            store, keys = self._catalog.store, self._catalog.keys
            await accept_losses(self._replica, lambda: issued_fences(store, keys))
        client.reply_json(header, [])

    async def _reply_blocks(self, client: Client, header: Header) -> None:
        self._gate.check_sync(header)
        self._gate.check_object(header)
        found = await examining.bad_blocks(self._replica, header.oid)
        client.reply_json(header, [f"{mask:x}" for mask in found])
