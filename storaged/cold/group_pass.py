"""One pass of a group's first `sync` member over its objects: what is packed, repacked, unpacked.

Always holds:
- It changes its own copies, and then has the others follow. Nothing is remembered for that: each
  pass compares the packs that the members name.
- What another member has packed is adopted rather than packed again.
- The oldest object that names a pack decides about it.
"""

from __future__ import annotations

import logging
import random
import time
from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from operator import eq
from typing import TypeVar

import trio

from sheepfs.core.cold_records import NO_POOL, ColdPolicy, ColdPoolRecord
from sheepfs.core.errors import (
    CorruptError,
    DiskError,
    NoSpaceError,
    ObjectNotFoundError,
    RetryableError,
    SheepError,
    ShortageError,
)
from sheepfs.core.geometry import (
    describe_oid,
    is_map_object,
    layer_of,
    make_layer,
    place_of,
    pool_of,
    pool_of_layer,
    serial_of,
    tag_of,
)
from sheepfs.core.pools import copies_in
from sheepfs.core.runs import bits_equal, bits_where, set_bits
from sheepfs.core.splitting import stripe_of
from sheepfs.core.stripe_placement import is_writable, nodes_in
from sheepfs.core.wire import Op
from sheepfs.net.object_lists import list_objects
from sheepfs.runtime.tasks import gather
from sheepfs.runtime.turns import Turn
from storaged.cold.adoption import Adoption
from storaged.cold.pack_format import pool_of_pack
from storaged.cold.packer import Packer, Users
from storaged.cold.policies import Policies
from storaged.cold.shard_server import Frees
from storaged.replica.damage import LOST_PACK
from storaged.replica.replica import Replica
from storaged.store.entry import StoredObject, sibling
from storaged.store.packed import PackLostError
from storaged.store.rows import NOT_PACKED

log = logging.getLogger(__name__)
_Item = TypeVar("_Item")

LEAST_BLOCKS = 64
"""Fewer are not worth the headers of a pack's shards."""
LEAST_USED = 0.75
"""A pack of which no more is used is made anew."""
BATCH = 32
BATCH_S = 30.0
"""A pass changes so many packs, or for so long; then the members follow, and other groups go on."""
FAILURES = 4
"""After so many, the rest is left to the next pass: each may have waited for a timeout."""
PRESSED_AFTER_S = 600.0
"""On a node that needs the room, objects are packed at this age at the latest."""
ALIGN_TIMEOUT_S = 60.0


@dataclass(slots=True)
class Outcome:
    """What a pass has left.

    Attributes:
        changes: packs that it tried to make or unpack.
        packs: those that it made.
        has_waste: a pack that is little used was left for later.
        is_cut: it ended early, and there may be more to do.
        due: when the next object is old enough, in seconds since 1970.
        waits: why something could not be done.
        sound: in order, a hash of each well-used pack with the versions of its objects.
    """

    changes: int = 0
    packs: int = 0
    has_waste: bool = False
    is_cut: bool = False
    due: float = inf
    waits: str = ""
    sound: array[int] = field(default_factory=lambda: array("q"))


class GroupPass:
    """Raises DiskError, and SheepError if it cannot begin.

    Args:
        sound: of the last pass.
        is_urgent: nodes lack room, so packs that are little used are replaced at any age.
    """

    def __init__(
        self,
        replica: Replica,
        policies: Policies,
        packer: Packer,
        adoption: Adoption,
        group: tuple[int, int],
        sound: Sequence[int],
        is_urgent: bool,
    ) -> None:
        self._replica = replica
        self._store = replica.store
        self._sharing = replica.rebaser
        self._policies = policies
        self._packer = packer
        self._adoption = adoption
        self._group = group
        self._sound = sound
        self._is_urgent = is_urgent
        self._refused: Counter[Frees] = Counter()
        """Packs that found no room."""
        self._made: dict[int, int] = {}
        """Pack of this pass -> its number of blocks, for which no shard has to be read."""
        self._outcome = Outcome()
        self._began = trio.current_time()
        self._members = replica.gate.map.pools[group[0]][group[1]]
        self._failures = 0
        self._failed: set[int] = set()
        """Objects that were not tended: the other members may know better."""
        self._theirs: dict[int, dict[int, set[int]]] = {}
        """Other member -> object -> its packs there."""

    async def run(self) -> Outcome:
        """Do what is due, up to `BATCH`."""
        gate, turn = self._replica.gate, Turn()
        for node in gate.sync_members(*self._group)[1:]:
            rows = await list_objects(self._replica.peers.link(node), *self._group, gate.map.epoch)
            self._theirs[node] = {row.oid: set(row.packs) for row in rows}
        listed = await self._replica.local.list_group(*self._group)
        objects = [info for info in listed if not is_map_object(info.oid)]
        users: dict[int, list[StoredObject]] = defaultdict(list)
        # Family by family: the store remembers who shares blocks for only some large ones.
        for info in _rotated(sorted(objects, key=lambda info: place_of(info.oid))):
            await turn.give_way()
            await self._try(self._tend_object, info)
        for info in objects:
            await turn.give_way()
            for pack in self._store.packs_of(info.oid):
                users[pack].append(info)
        for pack in _rotated(list(users)):
            await turn.give_way()
            await self._try(self._tend_pack, *users[pack], pack=pack)
        self._failures = 0
        for info in objects:
            await turn.give_way()
            if info.oid not in self._failed:
                await self._try(self._align_others, info)
        self._outcome.sound = array("q", sorted(self._outcome.sound))
        return self._outcome

    async def _try(
        self, step: Callable[..., Awaitable[None]], *infos: StoredObject, **more: int
    ) -> None:
        if self._failures < FAILURES:
            try:
                await step(*infos, **more)
                return
            except ObjectNotFoundError:
                pass
            except SheepError as error:
                self._note(infos[0].oid, error)
        self._failed.update(info.oid for info in infos)

    def _is_spent(self) -> bool:
        """Return whether no more packs are to be made in this pass."""
        outcome, (copies, pg) = self._outcome, self._group
        outcome.is_cut |= (
            outcome.changes >= BATCH
            or (outcome.changes > 0 and trio.current_time() > self._began + BATCH_S)
            or self._policies.setting.paused
            or self._replica.gate.map.pools[copies][pg] != self._members
        )
        return outcome.is_cut

    def _note(self, oid: int, error: SheepError) -> None:
        if isinstance(error, DiskError) and self._store.health.failed is not None:
            raise error
        if type(error) is CorruptError and error.blocks:
            self._replica.trust.repair_soon(oid, error)
        log.debug("%s: %s", describe_oid(oid), error)
        self._failures += isinstance(error, RetryableError | ShortageError)
        self._outcome.waits = str(error)

    async def _tend_object(self, info: StoredObject) -> None:
        """Pack an object's own blocks and those charged to it, if they are many and old enough."""
        oid = info.oid
        if not self._sharing.most_charged(oid):
            return
        policy = await self._policies.of_layer(layer_of(oid))
        if policy is not None and policy.pool == NO_POOL:
            return
        for node, theirs in self._theirs.items():
            if theirs.get(oid, set()).difference(self._store.packs_of(oid)):
                await self._learn(node, oid)
        if policy is None or self._sharing.most_charged(oid) < LEAST_BLOCKS:
            return
        if await self._is_due(policy, oid):
            own = await self._sharing.charged(oid)
            if own.bit_count() >= LEAST_BLOCKS:
                await self._pack({oid: list(set_bits(own))}, policy.pool, Frees.COPIES)

    async def _pack(self, users: Users, number: int, frees: Frees) -> bool:
        """Try to make a pack. Lack of room is no failure: the rest of the pass frees some."""
        if self._refused[frees] >= FAILURES or not (pool := self._may_change(number)):
            return False
        try:
            pack, size = await self._packer.pack(users, pool, frees)
        except NoSpaceError as error:
            self._refused[frees] += 1
            self._outcome.waits = str(error)
            return False
        self._outcome.packs += 1
        self._made[pack] = size
        return True

    async def _learn(self, node: int, oid: int) -> None:
        """Adopt a member's packs for the blocks that are not packed here."""
        with self._adoption.learning(oid) as check:
            packed = (await self._adoption.layout_at(node, oid)).in_packs()
            own, table = await self._sharing.charged(oid), await self._store.table(oid)
            wanted = packed.among(own & bits_where(map(eq, table.checksums, packed.checksums)))
            if wanted.masks:
                await self._adoption.adopt(oid, wanted, check)

    async def _tend_pack(self, *infos: StoredObject, pack: int) -> None:
        """Replace a pack that is in the wrong pool or stripe, little used, or short of shards."""
        policy = await self._policies.of_layer(layer_of(infos[0].oid))
        policy = policy or ColdPolicy(pool_of_pack(pack))
        cluster_map, pg = self._replica.gate.map, self._group[1]
        # This is how cold data spreads after a split. That needs room, and a hold frees none.
        is_to_move = stripe_of(cluster_map, pg, pack) != pg
        is_to_move &= not (self._is_urgent or cluster_map.restore)
        is_placed = policy.pool == pool_of_pack(pack) and not is_to_move
        state = hash((pack, *(info[:3] for info in infos)))
        at = bisect_left(self._sound, state)
        if is_placed and state in self._sound[at : at + 1]:
            self._outcome.sound.append(state)
            return
        if self._is_spent():
            return
        users = await self._users(pack, infos)
        used = len(set[int]().union(*users.values()))
        if not used:
            return
        record = self._replica.local.damage
        # A suspicion does not count: the nodes of its bad shards renew it as soon as it has ended.
        loss = record.get(pack, LOST_PACK)
        is_worn = pack in record.to_repack and not (loss and loss.is_final)
        may_stay = is_placed and not is_worn
        size = used if is_worn else self._made.get(pack)
        if not (size := size or await self._adoption.reader.size(pg, pack)):
            await self._replace_lost(pack, list(users))
        elif may_stay and used > LEAST_USED * size:
            self._outcome.sound.append(state)
        elif may_stay and self._replica.gate.map.restore:
            pass  # The old pack would stay too. The end of the hold brings another pass.
        elif may_stay and not self._is_urgent and not await self._is_due(policy, *users):
            self._outcome.has_waste = True
        else:
            is_small = used < LEAST_BLOCKS and len(users) == 1
            # Nodes that lack room do not unpack.
            if policy.pool == NO_POOL or (is_small and not (is_placed and self._is_urgent)):
                self._outcome.changes += 1
                frozen = await self._policies.frozen_in_family(layer_of(infos[0].oid))
                spare = await self._spare_base(min(users)) if len(users) > 1 else 0
                await self._packer.unpack(users, pack, frozen, spare)
            elif await self._pack(users, policy.pool, Frees.PACK if is_placed else Frees.NOTHING):
                self._packer.totals.repacked += 1

    async def _spare_base(self, oid: int) -> int:
        """Return an unused id for a retired base of an object, or 0."""
        layer = layer_of(oid)
        for serial in reversed(range(serial_of(layer))):
            base = sibling(oid, make_layer(serial, tag_of(layer), pool_of_layer(layer)))
            if pool_of(base) != pool_of(oid):
                continue  # That layer has no id for this index in this pool.
            is_used = self._store.has(base) or await self._sharing.has_heirs(base)
            if not is_used and await self._policies.is_gone(layer_of(base)):
                return base
        return 0

    async def _users(self, pack: int, infos: Sequence[StoredObject]) -> dict[int, list[int]]:
        """Return each object's blocks in a pack; one that has none left stops naming it."""
        users = {}
        for oid in (info.oid for info in infos):
            _, _, checksums, sources = await self._store.table(oid)
            if blocks := bits_equal(sources, pack) & ~bits_equal(checksums, 0):
                users[oid] = list(set_bits(blocks))
            elif pack in self._store.packs_of(oid):
                with self._adoption.learning(oid) as check:
                    await self._adoption.adopt(oid, NOT_PACKED, check)
        return users

    async def _replace_lost(self, pack: int, oids: Sequence[int]) -> None:
        """Take the blocks of a pack that is gone from members that have them elsewhere."""
        for oid in oids:
            others = [
                n for n, theirs in self._theirs.items() if pack not in theirs.get(oid, {pack})
            ]
            if not others:
                raise PackLostError(f"pack {pack:016x} is lost")
            await self._replica.trust.repair(oid, others[0])

    async def _is_due(self, policy: ColdPolicy, *oids: int) -> bool:
        """Return whether objects are old enough; if not, note when they will be."""
        if self._is_spent():
            return False
        if policy.after_s > PRESSED_AFTER_S and self._packer.is_pressed:
            policy = replace(policy, after_s=PRESSED_AFTER_S)
        times = await self._sharing.changed_at(oids)
        due = policy.due(max(times.values(), default=time.time()))
        if due > time.time():
            self._outcome.due = min(self._outcome.due, due)
        return due <= time.time()

    def _may_change(self, number: int) -> ColdPoolRecord | None:
        """Return the pool for one more pack, if it is for this group. Raises RetryableError."""
        cluster_map, (copies, pg) = self._replica.gate.map, self._group
        pool, record = cluster_map.cold.get(number), self._policies.pools.get(number)
        # Headers and tables stay replicated, and must survive as much as the pack.
        if pool is None or record is None or copies_in(copies) <= pool.code.parity:
            return None
        if not is_writable(pool.stripes[pg], pool.code, nodes_in(cluster_map)):
            raise RetryableError(f"pool {record.name or number} lacks a node")
        self._outcome.changes += 1
        return record

    async def _align_others(self, info: StoredObject) -> None:
        oid, gate, peers = info.oid, self._replica.gate, self._replica.peers
        mine = set(self._store.packs_of(oid))

        async def align(node: int) -> None:
            await peers.ask(
                peers.link(node), Op.ALIGN, oid, span=gate.node, timeout_s=ALIGN_TIMEOUT_S
            )

        if nodes := [
            node for node, theirs in self._theirs.items() if theirs.get(oid, mine) != mine
        ]:
            await gather(align, nodes)


def _rotated(items: list[_Item]) -> list[_Item]:
    """Begin anywhere, so that what always fails keeps nothing else from its turn."""
    first = random.randrange(len(items) or 1)
    return items[first:] + items[:first]
