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
from collections.abc import Callable, Sequence
from enum import IntEnum
from functools import partial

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
from sheepfs.core.wire import FLAG_SLICE, Buffer, Header, Op
from storaged.cold.pack_format import CHUNK_SIZE, CHUNKS, decode_header, pool_of_pack
from storaged.cold.shards import ShardName, ShardStore
from storaged.cold.slices import IN_LOOP, Slice, Span
from storaged.replica.replica import Replica
from storaged.server import Client, Handler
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
        directory = replica.store.directory
        self.cluster = cluster_hash(directory.superblock.cluster)
        self.store = ShardStore(directory.disk, directory.health, directory.space, self.cluster)
        self.on_damage: Callable[[ShardName], None] = lambda name: None
        self.on_drop: Callable[[ShardName], None] = lambda name: None
        self._gate = replica.gate
        self._space = directory.space
        self._disk = replica.local.disk
        self._requests = replica.requests
        self.handlers: dict[int, Handler] = dict.fromkeys(
            (Op.SHARD_PUT, Op.SHARD_READ, Op.SHARD_LIST, Op.SHARD_DROP), self._handle
        )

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
        gains = me is not None and me.is_of(cluster_map.hot_class) and not me.is_full
        return self._space.packing_floor if frees == Frees.COPIES and gains else 0

    async def read(self, name: ShardName) -> bytes:
        """Return a shard's checked file. Raises as `ShardStore.whole`."""
        try:
            return await self._disk.read(self.store.whole, name)
        except CorruptError:
            self.on_damage(name)
            raise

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
            raise

    def _cached(self, name: ShardName, span: Span) -> Slice | None:
        is_small = 0 <= span.first < span.end <= min(span.first + IN_LOOP, CHUNKS)
        return self.store.cached_slice(name, span) if is_small else None

    async def drop(self, names: Sequence[ShardName]) -> None:
        """Quarantine shards; after a power cut they may be back. Raises DiskError."""
        for name in names:
            await self._disk.write(self.store.quarantine, name)
            self.on_drop(name)

    async def names(self, pool: int, pg: int, epoch: int) -> list[ShardName]:
        """Return this node's shards of a stripe, sorted. Raises RetryableError, DiskError."""
        self._stripe(pool, pg, epoch)
        return await self._disk.read(self.store.names, pool, pg)

    def _stripe(self, pool: int, pg: int, epoch: int) -> Stripe:
        cluster_map = self._gate.map
        if not self._gate.is_known or epoch > cluster_map.epoch:
            raise RetryableError(f"this node does not serve epoch {epoch} yet")
        if pool not in cluster_map.cold or pg >= len(cluster_map.cold[pool].stripes):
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
                client.reply(header, await self.read(name))
            else:
                names = await self.names(header.pool, header.pg, header.epoch)
                first = bisect_right(names, name)
                page = names[first : first + LISTED]
                client.reply_json(header, [[each.pack, each.slot] for each in page])
        finally:
            client.hold(-_size(header))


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
