"""Storing, listing, fetching and removing shards on the nodes of a stripe, this one included.

Always holds: `store_pack` returns only when all k+m shards are durable, on different nodes, and at
most m in one zone (C2). What a failed one leaves is garbage that nothing names.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from sheepfs.core.errors import MALFORMED, NoSpaceError, ProtocolError, RetryableError
from sheepfs.core.stripe_placement import is_writable, nodes_in
from sheepfs.core.stripes import MAX_DATA, MAX_PARITY, Stripe
from sheepfs.core.wire import (
    FLAG_ONE_PACK,
    FLAG_QUARANTINED,
    FLAG_SLICE,
    FLAG_UNCHECKED,
    FLAG_VERIFY,
    Op,
)
from sheepfs.runtime.tasks import gather
from storaged.cold.pack_format import pool_of_pack
from storaged.cold.shard_server import Frees, ShardServer, open_pool
from storaged.cold.shards import ShardName
from storaged.cold.slices import Slice, Span
from storaged.replica.local import Local

TIMEOUT_S = 10.0
_LAST_SLOT = 255


class ShardClient:
    """All methods raise SheepError. A DiskError is always of this node's disk."""

    def __init__(self, local: Local, own: ShardServer) -> None:
        self.cluster = own.cluster
        self.own_blocks = own.blocks
        self._gate = local.gate
        self._peers = local.peers
        self._own = own

    async def store_pack(
        self, pg: int, pack: int, files: Sequence[bytes], frees: Frees = Frees.NOTHING
    ) -> None:
        """Store the shards of a new pack. RetryableError: its stripe takes none now."""
        cluster_map = self._gate.map
        pool = open_pool(cluster_map, pool_of_pack(pack))
        stripe = pool.stripes[pg]
        if not is_writable(stripe, pool.code, nodes_in(cluster_map)):
            raise RetryableError(f"stripe {pg} does not have all its {pool.code.shards} nodes")
        stored: dict[int, ShardName] = {}
        refusals: list[str] = []

        async def put(index: int) -> None:
            node, name = stripe.slots[index].node, ShardName(pg, pack, index)
            assert node is not None
            try:
                await self._put(node, name, files[index], cluster_map.epoch, frees)
                stored[node] = name
            except NoSpaceError as error:
                refusals.append(f"no room for a shard on node {node}: {error}")

        await gather(put, list(range(pool.code.shards)))
        if refusals:
            # Not left to the census: packers would keep the last room from each other.
            for node, name in stored.items():
                with suppress(RetryableError):
                    await self.drop(node, [name])
            raise NoSpaceError(min(refusals))

    async def _put(self, node: int, name: ShardName, data: bytes, epoch: int, frees: Frees) -> None:
        if node == self._gate.node:
            await self._own.put(name, data, epoch, frees)
        else:
            link = self._peers.link(node)
            await link.call(
                Op.SHARD_PUT, data, timeout_s=TIMEOUT_S, epoch=epoch, span=frees, **_fields(name)
            )

    async def salvage(self, node: int, name: ShardName) -> bytes:
        """Return a shard's unchecked file."""
        if node == self._gate.node:
            return await self._own.salvage(name)
        return await self._read(node, name, FLAG_UNCHECKED)

    async def verify(self, node: int, name: ShardName) -> None:
        """Have another node read a shard. Raises CorruptError, ObjectNotFoundError."""
        await self._read(node, name, FLAG_VERIFY)

    async def _read(self, node: int, name: ShardName, flags: int) -> bytes:
        _, data = await self._peers.link(node).call(
            Op.SHARD_READ, b"", timeout_s=TIMEOUT_S, flags=flags, **_fields(name)
        )
        return data

    async def slice(self, node: int, name: ShardName, span: Span, stripe: Stripe) -> Slice:
        """Return a part of a shard. ObjectNotFoundError: it lacks, and the stripe is as given."""
        if node == self._gate.node:
            return await self._own.slice(name, span, stripe.changed)
        _, body = await self._peers.link(node).call(
            Op.SHARD_READ, b"", timeout_s=TIMEOUT_S, flags=FLAG_SLICE, epoch=stripe.changed,
            span=span.slot, prev=span.first, version=span.end, **_fields(name),
        )  # fmt: skip
        return Slice.decode(span, body)

    async def drop(self, node: int, names: Sequence[ShardName]) -> None:
        """Remove shards of packs that nothing names."""
        if node == self._gate.node:
            await self._own.drop(names)
        else:
            await self._peers.link(node).call_json(Op.SHARD_DROP, names, timeout_s=TIMEOUT_S)

    async def hint(self, node: int, pool: int, pg: int, **hint: object) -> None:
        """Have a node look at a stripe again; see `ShardServer.take_hint`."""
        if node == self._gate.node:
            self._own.take_hint(pool, pg, hint)
        else:
            link = self._peers.link(node)
            await link.call_json(Op.SHARD_HINT, hint, timeout_s=TIMEOUT_S, pool=pool, pg=pg)

    async def names(
        self, node: int, pool: int, pg: int, epoch: int, *, with_quarantine: bool = False
    ) -> set[ShardName]:
        """Return a node's shards of a stripe; it stores no more by older epochs."""
        if node == self._gate.node:
            return set(await self._own.names(pool, pg, epoch, with_quarantine))
        found, last = set[ShardName](), ShardName(pg, 0, 0)
        flags = FLAG_QUARANTINED if with_quarantine else 0
        while names := await self._page(node, pool, last, epoch, flags):
            found.update(names)
            last = max(names)
        return found

    async def has_any(self, node: int, pool: int, pg: int, epoch: int) -> bool:
        """Return whether a node has any shard of a stripe, if only in quarantine."""
        if node == self._gate.node:
            return bool(await self.names(node, pool, pg, epoch, with_quarantine=True))
        return bool(await self._page(node, pool, ShardName(pg, 0, 0), epoch, FLAG_QUARANTINED))

    async def slots(self, node: int, pg: int, pack: int, epoch: int) -> list[int]:
        """Return which shards of a pack a node has; they return from its quarantine."""
        if node == self._gate.node:
            names = await self._own.of_pack(pg, pack, epoch)
        else:
            before = ShardName(pg, pack - 1, _LAST_SLOT)
            names = await self._page(node, pool_of_pack(pack), before, epoch, FLAG_ONE_PACK)
        return [name.slot for name in names if name.pack == pack]

    async def _page(
        self, node: int, pool: int, last: ShardName, epoch: int, flags: int
    ) -> list[ShardName]:
        fields = _fields(last) | {"pool": pool, "epoch": epoch, "flags": flags}
        rows = await self._peers.link(node).call_json(Op.SHARD_LIST, timeout_s=TIMEOUT_S, **fields)
        try:
            names = [ShardName(last.pg, int(pack), int(slot)) for pack, slot in rows or ()]
        except MALFORMED as error:
            raise ProtocolError(f"node {node} sent no list of shards: {error}") from error
        if not all(name > last and _is_of(pool, name) for name in names):
            raise ProtocolError(f"node {node} lists shards that were not asked for")
        return names


def _is_of(pool: int, name: ShardName) -> bool:
    return pool_of_pack(name.pack) == pool and 0 <= name.slot < MAX_DATA + MAX_PARITY


def _fields(name: ShardName) -> dict[str, int]:
    return {"pool": pool_of_pack(name.pack), "pg": name.pg, "oid": name.pack, "offset": name.slot}
