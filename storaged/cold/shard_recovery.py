"""Keeping this node's slots complete: moves, rebuilds, repairs, and deleting what has moved away.

Always holds:
- A slot is reported as filled only after its former node or k holders have listed their shards as
  of the stripe's epoch, and each of those packs has its shard here or is beyond recovery.
- Out of reach is not lost (C6): a pack is beyond recovery only if every filled slot has answered.
  With fewer than k shards it then blocks no slot, since a packer that was killed leaves the like.
  With k or more, of which too few are good, it waits for former nodes, until they are removed.
- What a node finds in a slot that it is given counts only once it is verified.
- A shard is deleted only if its slot is filled, and that slot's node lists it (I4); or if the map
  says that its pool was deleted.
- A node with no cold pool, or with unchanged stripes, does nothing (I16).
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf

import trio

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import (
    CorruptError,
    DiskError,
    ObjectNotFoundError,
    RetryableError,
    SheepError,
)
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.stripes import Code, Stripe
from sheepfs.turns import Turn
from storaged.cold.isal import fastest_coder
from storaged.cold.pack_format import decode_shard, pool_of_pack
from storaged.cold.packing import rebuild
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_server import ShardServer
from storaged.cold.shards import ShardName
from storaged.replica.joining import JoinedGroup
from storaged.replica.replica import Replica
from storaged.store.disk import NoDescriptorsError

log = logging.getLogger(__name__)

RETRY_S = 0.5
LONGEST_RETRY_S = 30.0

Lists = dict[int, set[ShardName]]
"""Node -> its shards of one stripe."""


class ShardRecovery:
    """Follows the stripes for one node. `tell_filled` reports filled slots to the leader."""

    def __init__(
        self, replica: Replica, tell_filled: Callable[[list[JoinedGroup]], Awaitable[None]]
    ) -> None:
        self.server = ShardServer(replica)
        self.server.on_damage = self._found_damage
        self.client = ShardClient(replica.local, self.server)
        self.on_found: Callable[[], None] = lambda: None
        self.on_repaired: Callable[[], None] = lambda: None
        """For each damaged shard. A missing one may just be on its way, and does not count."""
        self._found = self._repaired = 0
        self._local = replica.local
        self._gate = replica.gate
        self._pacer = replica.pacer
        self._tell_filled = tell_filled
        self._settled: dict[tuple[int, int], Stripe] = {}
        """Each stripe as it was when this node last had nothing left to do for it."""
        self._waits: dict[tuple[int, int], str] = {}
        self._damaged: set[ShardName] = set()
        self.server.on_drop = self._damaged.discard
        self._verified: dict[tuple[int, int], set[ShardName]] = defaultdict(set)
        """Of stripes that are not settled: what the next attempt need not read again."""
        self._settling: dict[tuple[int, int], trio.Lock] = defaultdict(trio.Lock)
        self._cleared: set[int] = set()
        """Deleted pools of which nothing is left here."""
        self._wake = trio.Event()

    def map_changed(self) -> None:
        """Look at the stripes again."""
        if self._gate.map.cold or self._gate.map.deleted_cold - self._cleared:
            self._wake.set()

    def _found_damage(self, name: ShardName) -> None:
        if name not in self._damaged:
            log.error("%s is damaged", name.path)
            self._damaged.add(name)
            self._found += 1
            self.on_found()
            self._settled.pop(_group(name), None)
            self._wake.set()

    def status(self) -> dict[str, int]:
        """Return the damage since the start, for STATUS."""
        return {
            "damaged_shards": self._found,
            "repaired_shards": self._repaired,
            "unrepaired_shards": len(self._damaged),
        }

    def _stripes(self) -> dict[tuple[int, int], Stripe]:
        pools = sorted(self._gate.map.cold.items())
        return {(n, pg): stripe for n, pool in pools for pg, stripe in enumerate(pool.stripes)}

    def groups(self) -> list[tuple[int, int]]:
        """Return (pool, pg) of the stripes in which this node has a filled slot."""
        return [
            group
            for group, stripe in self._stripes().items()
            if any(slot.is_filled and slot.node == self._gate.node for slot in stripe.slots)
        ]

    def filled(self) -> list[JoinedGroup]:
        """Return the stripes in which this node's slot is complete, though the map says not."""
        return [
            JoinedGroup(*group, stripe.changed)
            for group, stripe in self._stripes().items()
            if self._is_filling(stripe) and self._settled.get(group) == stripe
        ]

    def _is_filling(self, stripe: Stripe) -> bool:
        return any(slot.node == self._gate.node and not slot.is_filled for slot in stripe.slots)

    def waits(self) -> list[str]:
        """Say why stripes are not complete here (I12)."""
        reasons = sorted(set(self._waits.values()))
        return [f"{len(self._waits)} stripes wait: {'; '.join(reasons[:3])}"] if reasons else []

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
        due = [(g, s) for g, s in self._stripes().items() if self._settled.get(g) != s]
        is_done, reported = True, trio.current_time()
        for group, _ in sorted(due, key=lambda each: not self._is_filling(each[1])):
            is_done &= await self.settle(*group)
            if trio.current_time() > reported + RETRY_S:
                await self._report()
                reported = trio.current_time()
        for pool in sorted(self._gate.map.deleted_cold - self._cleared):
            is_done &= await self._clear(pool)
        return not await self._report() and is_done

    async def _clear(self, pool: int) -> bool:
        """Forget a deleted pool, of which a node that was away may have shards; False: later."""
        self._waits = {group: why for group, why in self._waits.items() if group[0] != pool}
        self._damaged -= {name for name in self._damaged if pool_of_pack(name.pack) == pool}
        try:
            names = await self._local.disk.read(lambda: list(self.server.store.of_pool(pool)))
            if pool in self._gate.map.deleted_cold:
                await self.server.drop(names)
                self._cleared.add(pool)
        except SheepError as error:
            if isinstance(error, DiskError):
                self._local.disk.failed(error)
            log.debug("deleted pool %d: %s", pool, error)
        return pool in self._cleared

    async def _report(self) -> bool:
        if filled := self.filled():
            await self._tell_filled(filled)
        return bool(filled)

    async def settle(self, pool: int, pg: int) -> bool:
        """Get what this node's slot lacks, and drop what is another's; return whether done."""
        async with self._settling[pool, pg]:
            cluster_map = self._gate.map
            if pool not in cluster_map.cold:
                return True
            code, stripe = cluster_map.cold[pool].code, cluster_map.cold[pool].stripes[pg]
            damaged = set(self._damaged)
            self._waits.pop((pool, pg), None)
            try:
                await self._settle(pool, pg, code, stripe, cluster_map.epoch)
            except SheepError as error:
                if isinstance(error, DiskError):
                    self._local.disk.failed(error)
                log.debug("stripe %d of pool %d: %s", pg, pool, error)
                if self._is_filling(stripe) or any(_group(n) == (pool, pg) for n in damaged):
                    self._waits[pool, pg] = str(error)
                self._settled.pop((pool, pg), None)
                return False
            self._verified.pop((pool, pg), None)
            if self._damaged <= damaged:
                self._settled[pool, pg] = stripe
            return True

    async def _settle(self, pool: int, pg: int, code: Code, stripe: Stripe, epoch: int) -> None:
        me = self._gate.node
        here = set(await self.server.names(pool, pg, epoch))
        mine = [index for index, slot in enumerate(stripe.slots) if slot.node == me]
        if not (here or mine):
            return
        lists = await self._lists(pool, pg, stripe, epoch)
        turn = Turn()
        for name in here:
            await turn.give_way()
            for slot in stripe.slots[name.slot : name.slot + 1]:
                if slot.is_filled and slot.node is not None and name in lists.get(slot.node, ()):
                    await self._local.disk.write(self.server.store.drop, name)
                    self._damaged.discard(name)
                elif slot.node == me and not slot.is_filled:
                    await self._verify(name)
        for index in mine:
            await self._fill(pg, index, code, stripe, lists, here - self._damaged)
        if any(name.slot not in mine for name in here):
            self._check_answered(_filled_by(stripe), lists)

    async def _verify(self, name: ShardName) -> None:
        if name not in self._verified[_group(name)]:
            with suppress(CorruptError):
                await self.server.read(name)
            self._verified[_group(name)].add(name)

    async def _lists(self, pool: int, pg: int, stripe: Stripe, epoch: int) -> Lists:
        """Return the shards of the stripe's other nodes that answer."""
        lists: Lists = {}

        async def ask(node: int) -> None:
            with suppress(SheepError):
                lists[node] = await self.client.names(node, pool, pg, epoch)

        async with trio.open_nursery() as nursery:
            for node in sorted(stripe.nodes - {self._gate.node}):
                known = self._gate.map.nodes.get(node)
                if known is not None and known.state is not NodeState.DOWN:
                    nursery.start_soon(ask, node)
        return lists

    def _check_answered(self, nodes: set[int], lists: Lists) -> None:
        if silent := (nodes & self._gate.map.nodes.keys()) - {self._gate.node, *lists}:
            raise RetryableError(f"node {min(silent)} does not answer")

    async def _fill(
        self, pg: int, index: int, code: Code, stripe: Stripe, lists: Lists, good: set[ShardName]
    ) -> None:
        """Complete one slot. Raises SheepError if that cannot be done now."""
        slot, holders = stripe.slots[index], sum(each.holder in lists for each in stripe.slots)
        if slot.former not in lists and holders < code.data:
            raise RetryableError("too few of their nodes answer")
        sources: dict[int, dict[int, int]] = defaultdict(dict)
        turn = Turn()
        for node, names in sorted(lists.items()):
            for name in names:
                await turn.give_way()
                sources[name.pack][name.slot] = node
        waiting: SheepError | None = None
        for pack, listed in sources.items():
            await turn.give_way()
            name = ShardName(pg, pack, index)
            try:
                if name not in good and not await self._restore(name, code, listed):
                    was_whole = len(listed) >= code.data
                    self._check_answered(stripe.nodes if was_whole else _filled_by(stripe), lists)
            except RetryableError as error:
                waiting = error  # Other packs must not wait for this one.
        if waiting:
            raise waiting

    async def _restore(self, name: ShardName, code: Code, sources: dict[int, int]) -> bool:
        """Copy or rebuild a shard; return False if too few of the listed ones are good.

        Args:
            sources: slot -> a node that lists its shard of the pack.
        """
        if name.slot not in sources and len(sources) < code.data:
            return False
        if self._pacer.setting.paused:
            raise RetryableError("recovery is paused")
        await self._pacer.turn(OBJECT_SIZE // code.data if name.slot in sources else OBJECT_SIZE)
        files: dict[int, bytes] = {}
        silent: RetryableError | None = None
        level = logging.INFO  # Shards that are just gone were dropped since they were listed.
        for slot in sorted(sources, key=lambda slot: (slot != name.slot, slot)):
            try:
                files[slot] = await self.client.read(sources[slot], name._replace(slot=slot))
            except CorruptError:
                level = logging.ERROR
            except ObjectNotFoundError:
                continue
            except RetryableError as error:
                silent = error
            if name.slot in files or len(files) == code.data:
                break
        else:
            if silent:
                raise silent
            log.log(level, "%s cannot be rebuilt: too few shards are good", name.path)
            return False
        try:
            data = await trio.to_thread.run_sync(self._shard_from, name, code, files)
            await self._local.disk.write(self.server.store.put, name, data)
        except CorruptError as error:
            log.error("%s cannot be rebuilt: %s", name.path, error)
            return False
        if name in self._damaged:
            self._repaired += 1
            self.on_repaired()
        self._damaged.discard(name)
        self._verified[_group(name)].add(name)
        return True

    def _shard_from(self, name: ShardName, code: Code, files: dict[int, bytes]) -> bytes:
        if name.slot in files:
            return files[name.slot]
        packs, payloads = set(), {}
        for slot, data in files.items():
            header, payloads[slot] = decode_shard(self.server.cluster, name.pack, slot, data)
            packs.add(header.pack)
        if len(packs) > 1 or header.pack.code != code:
            raise CorruptError(f"its shards are not those of one pack of {code}")
        return rebuild(header.pack, name.slot, payloads, fastest_coder())

    async def packs(self, pool: int, pg: int, least: int) -> list[int]:
        """Return the packs of a stripe that have a shard here, from an id on. Raises DiskError."""
        names = []
        with suppress(NoDescriptorsError):
            names = await self._local.disk.read(self.server.store.names, pool, pg)
        return sorted({name.pack for name in names if name.pack >= least})

    async def check(self, pg: int, pack: int) -> int:
        """Verify this node's shard of a pack; return the bytes read. Raises DiskError."""
        pool = self._gate.map.cold.get(pool_of_pack(pack))
        for index, slot in enumerate(pool.stripes[pg].slots if pool else ()):
            if slot.node == self._gate.node:
                with suppress(CorruptError, ObjectNotFoundError, NoDescriptorsError):
                    return len(await self.server.read(ShardName(pg, pack, index)))
        return 0


def _group(name: ShardName) -> tuple[int, int]:
    return pool_of_pack(name.pack), name.pg


def _filled_by(stripe: Stripe) -> set[int]:
    return {slot.node for slot in stripe.slots if slot.is_filled and slot.node is not None}
