"""The SHARD operations: this node's shards, for its peers and for itself.

Always holds:
- A shard of a new pack is stored only in this node's filled slot, and only if the stripe has not
  changed since the sender's epoch. A list is given only once this node knows the sender's epoch.
  So a node that takes a slot over is told of every pack that can still be named (C2).
- Nor is it stored once the pool is closed: a closed pool that has no shard stays empty.
- Shards never change, so any node that has one gives it.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import Any

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import (
    MALFORMED,
    CorruptError,
    NotMemberError,
    ObjectNotFoundError,
    RetryableError,
    StaleEpochError,
    UsageError,
)
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.stripes import ColdPool, Stripe, is_pack
from sheepfs.core.wire import (
    FLAG_ONE_PACK,
    FLAG_QUARANTINED,
    FLAG_SLICE,
    FLAG_UNCHECKED,
    FLAG_VERIFY,
    Buffer,
    Header,
    Op,
)
from storaged.cold.pack_format import CHUNK_SIZE, CHUNKS, decode_header, pool_of_pack
from storaged.cold.shard_blocks import ShardBlocks
from storaged.cold.shards import ShardName, ShardStore
from storaged.cold.slices import IN_LOOP, NO_DATA, Slice, Span
from storaged.net.server import Client, Handler, json_object
from storaged.replica.damage import SHARD
from storaged.replica.replica import Replica
from storaged.store.format import cluster_hash

LISTED = 2_000
"""The most shards in one reply."""


class Frees(IntEnum):
    """What a new pack replaces that is larger than itself; then it may borrow room (I14)."""

    NOTHING = 0
    COPIES = 1
    PACK = 2
    """One of the same pool, and so on the same nodes."""


class ShardServer:
    """`on_damage` is called with each shard that turns out to be damaged; likewise `on_drop`."""

    def __init__(self, replica: Replica) -> None:
        directory = replica.directory
        self.cluster = cluster_hash(directory.superblock.cluster)
        self.store = ShardStore(directory.disk, directory.health, directory.space, self.cluster)
        self.on_damage: Callable[[ShardName], None] = lambda name: None
        self.on_drop: Callable[[ShardName], None] = lambda name: None
        self.on_absent: Callable[[], None] = lambda: None
        """A reader has missed a shard."""
        self.on_sources: Callable[[tuple[int, int], list[int]], None] = lambda group, nodes: None
        self.on_surprise: Callable[[int, bool, list[int]], None] = lambda pg, vanished, nodes: None
        """These two are for `take_hint`."""
        self._gate = replica.gate
        self._damage = replica.local.damage
        self._space = directory.space
        self._disk = replica.local.disk
        self._requests = replica.requests
        self.handlers: dict[int, Handler] = dict.fromkeys(
            (Op.SHARD_PUT, Op.SHARD_READ, Op.SHARD_LIST, Op.SHARD_DROP, Op.SHARD_HINT), self._handle
        )
        self.blocks = ShardBlocks(self.store, self._disk)
        self.handlers[Op.SHARD_BLOCKS] = self.blocks.handle

    async def put(
        self, name: ShardName, data: bytes, epoch: int, frees: int = Frees.NOTHING
    ) -> None:
        """Store a shard of a new pack durably. Raises RetryableError, or as `ShardStore.put`."""
        check = partial(self._check_slot, name, epoch)
        check()
        code = self._gate.map.cold[pool_of_pack(name.pack)].code
        if decode_header(self.cluster, name.pack, name.slot, data).pack.code != code:
            raise UsageError(f"the packs of this pool have the code {code}")
        await self._disk.write(self.store.put, name, data, check, self._floor(frees))

    def _floor(self, frees: int) -> int:
        if frees == Frees.PACK:
            return self._space.repacking_floor
        cluster_map = self._gate.map
        me = cluster_map.nodes.get(self._gate.node)
        # A node without replicas would never get the room back, nor one that its groups leave.
        classes = {*map(cluster_map.pool_class, cluster_map.used_pools)} or {cluster_map.hot_class}
        gains = me is not None and any(map(me.is_of, classes)) and not me.is_full
        return self._space.packing_floor if frees == Frees.COPIES and gains else 0

    async def read(self, name: ShardName) -> bytes:
        """Return a shard's checked file. Raises as `ShardStore.whole`."""
        try:
            return await self._disk.read(self.store.whole, name)
        except CorruptError:
            self.on_damage(name)
            raise

    async def verify(self, name: ShardName, is_deep: bool) -> None:
        """Check a shard's header, or all of it. Raises as `slice`."""
        stripe = self._stripe(*name.group, 0)
        if not 0 <= name.slot < len(stripe.slots):
            raise UsageError(f"there is no slot {name.slot} in stripe {name.pg}")
        await self.slice(name, Span(NO_DATA, 0, 1), stripe.changed)
        if is_deep or self._damage.get(name.pack, SHARD):
            await self.read(name)

    async def salvage(self, name: ShardName) -> bytes:
        """Like `read`, but return what there is of a damaged file."""
        with suppress(CorruptError):
            return await self.read(name)
        with suppress(CorruptError):
            return await self._disk.read(self.store.unchecked, name)
        return b""

    async def slice(self, name: ShardName, span: Span, changed: int) -> Slice:
        """Return a checked part of a shard; `changed`: of the stripe, as the reader knows it.

        Raises RetryableError: it may have moved since; else as `ShardStore.slice`.
        """
        if not 0 <= span.first < span.end <= CHUNKS:
            raise UsageError(f"there are no chunks {span.first} to {span.end}")
        try:
            return self._cached(name, span) or await self._disk.read(self.store.slice, name, span)
        except CorruptError:
            self.on_damage(name)
            raise
        except ObjectNotFoundError:
            if self._stripe(pool_of_pack(name.pack), name.pg, changed).changed != changed:
                raise RetryableError(f"stripe {name.pg} has changed") from None
            self.on_absent()
            raise

    def _cached(self, name: ShardName, span: Span) -> Slice | None:
        is_small = 0 <= span.first < span.end <= min(span.first + IN_LOOP, CHUNKS)
        return self.store.cached_slice(name, span) if is_small else None

    async def drop(self, names: Sequence[ShardName]) -> None:
        """Quarantine shards; after a power cut they may be back. Raises DiskError."""
        for name in names:
            await self._disk.write(self.store.quarantine, name)
            self.on_drop(name)

    async def names(
        self, pool: int, pg: int, epoch: int, with_quarantine: bool = False
    ) -> list[ShardName]:
        """Return this node's shards of a stripe, sorted. Raises RetryableError, DiskError."""
        self._stripe(pool, pg, epoch)
        return await self._disk.read(self.store.names, pool, pg, with_quarantine)

    async def of_pack(self, pg: int, pack: int, epoch: int) -> list[ShardName]:
        """Like `names` for one pack, whose shards return from quarantine."""
        slots = range(len(self._stripe(pool_of_pack(pack), pg, epoch).slots))
        names = [ShardName(pg, pack, slot) for slot in slots]
        return await self._disk.read(lambda: list(filter(self._has, names)))

    def _has(self, name: ShardName) -> bool:
        with suppress(CorruptError):
            return self.store.restore(name)
        return True

    def take_hint(self, pool: int, pg: int, hint: Mapping[str, Any]) -> None:
        """Look for missing shards, or with `vanished` take a census; both also at `sources`."""
        self._stripe(pool, pg, 0)
        try:
            sources = [int(node) for node in hint.get("sources", ())]
        except MALFORMED as error:
            raise UsageError(f"sources are a list of nodes: {error}") from error
        if "vanished" in hint:
            self.on_surprise(pg, bool(hint["vanished"]), sources)
        else:
            self.on_sources((pool, pg), sources)

    def _stripe(self, pool: int, pg: int, epoch: int) -> Stripe:
        cluster_map = self._gate.map
        if not self._gate.is_known or epoch > cluster_map.epoch:
            raise RetryableError(f"this node does not serve epoch {epoch} yet")
        if pool not in cluster_map.cold or not 0 <= pg < len(cluster_map.cold[pool].stripes):
            raise UsageError(f"there is no stripe {pg} in pool {pool}")
        return cluster_map.cold[pool].stripes[pg]

    def _check_slot(self, name: ShardName, epoch: int) -> None:
        """Also runs in a thread; maps never change, so it needs no lock."""
        stripe = self._stripe(pool_of_pack(name.pack), name.pg, epoch)
        open_pool(self._gate.map, pool_of_pack(name.pack))
        if epoch < stripe.changed:
            raise StaleEpochError(f"stripe {name.pg} changed in epoch {stripe.changed}")
        slots = stripe.slots[name.slot : name.slot + 1]
        if not any(slot.is_filled and slot.node == self._gate.node for slot in slots):
            raise NotMemberError(f"this node does not have slot {name.slot} of stripe {name.pg}")

    def _handle(self, client: Client, header: Header, payload: Buffer) -> None:
        if header.op == Op.SHARD_READ and header.flags & FLAG_SLICE:
            name = ShardName(header.pg, header.oid, header.offset)
            if found := self._cached(name, Span(header.span, header.prev, header.version)):
                client.reply(header, found.encode())
                return
        client.hold(_size(header))
        self._requests.answer(client, header, self._answer, bytes(payload))

    async def _answer(self, client: Client, header: Header, payload: bytes) -> None:
        name = ShardName(header.pg, header.oid, header.offset)
        try:
            if header.op == Op.SHARD_PUT:
                await self.put(name, payload, header.epoch, header.span)
                client.reply(header)
            elif header.op == Op.SHARD_DROP:
                await self.drop(_names(payload))
                client.reply(header)
            elif header.op == Op.SHARD_READ and header.flags & FLAG_SLICE:
                span = Span(header.span, header.prev, header.version)
                client.reply(header, (await self.slice(name, span, header.epoch)).encode())
            elif header.op == Op.SHARD_READ:
                data = await (self.salvage if header.flags & FLAG_UNCHECKED else self.read)(name)
                client.reply(header, b"" if header.flags & FLAG_VERIFY else data)
            elif header.op == Op.SHARD_HINT:
                self.take_hint(header.pool, header.pg, json_object(payload))
                client.reply_json(header, {})
            else:
                names = await self._listed(header)
                first = bisect_right(names, name)
                page = names[first : first + LISTED]
                client.reply_json(header, [[each.pack, each.slot] for each in page])
        finally:
            client.hold(-_size(header))

    async def _listed(self, header: Header) -> list[ShardName]:
        if header.flags & FLAG_ONE_PACK:
            return await self.of_pack(header.pg, header.oid + 1, header.epoch)
        with_quarantine = bool(header.flags & FLAG_QUARANTINED)
        return await self.names(header.pool, header.pg, header.epoch, with_quarantine)


def open_pool(cluster_map: ClusterMap, number: int) -> ColdPool:
    """Return a pool for a new pack. Raises RetryableError."""
    pool = cluster_map.cold.get(number)
    if pool is None or pool.closed:
        raise RetryableError(f"cold pool {number} is closed: sheepctl cold list tells more")
    return pool


def _size(header: Header) -> int:
    """Return about how much memory a request takes at most."""
    if header.op == Op.SHARD_READ and header.flags & FLAG_SLICE:
        return min(abs(header.version - header.prev), CHUNKS) * CHUNK_SIZE
    return OBJECT_SIZE


def _names(payload: bytes) -> list[ShardName]:
    try:
        names = [ShardName(int(pg), int(pack), int(slot)) for pg, pack, slot in json.loads(payload)]
        # A path that the file system refuses would count as a failure of the disk.
        if not all(is_pack(n.pack) and 0 <= n.pg < 1 << 16 and 0 <= n.slot < 256 for n in names):
            raise ValueError("a number is out of range")
        return names
    except MALFORMED as error:
        raise UsageError(f"not a list of shards: {error}") from error
