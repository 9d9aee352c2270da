"""This node's part in reclaim: removing dead objects, and reporting its inventory.

Always holds:
- Nothing is copied: heirs keep the blocks that they share (I18).
- Removal is idempotent: after a retry or a crash half-way, the rest is removed the next time.
"""

from __future__ import annotations

import json
import logging
import struct
from collections.abc import Sequence
from contextlib import suppress
from itertools import starmap
from typing import NamedTuple

import trio

from sheepfs.core.errors import RetryableError, ShortageError, UsageError
from sheepfs.core.geometry import index_of, is_map_object
from sheepfs.core.restore import HELD
from sheepfs.core.wire import FLAG_KEEP_MAPS, FLAG_UNCHARGED, RANGE, USAGE, Buffer, Header, Op
from sheepfs.runtime.turns import Turn
from storaged.net.disk_queues import REMOVAL_COST
from storaged.net.server import Client
from storaged.replica.inventory import inventory
from storaged.replica.pacing import Work
from storaged.replica.replica import Replica
from storaged.space.live import LiveIndexes, Order
from storaged.store.waiting import change_if

log = logging.getLogger(__name__)

USAGE_AT_ONCE = 8192
"""Records in one reply to USAGE. A mount polls it, and keeps a buffer for the largest reply."""
_LAYER = struct.Struct("<Q")
_ORDER = struct.Struct("<QIIII")
"""In RECLAIM_MANY: layer, start, end, flags, and the number of ranges that follow."""


class RemovalCounts(NamedTuple):
    """What was done for one layer: replicas removed, and those that should go and are left."""

    removed: int
    left: int


class Removal:
    """Removes the objects that the leader calls dead."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._one_at_a_time = trio.Lock()

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """RECLAIM: remove the objects of the layer in `version` that are not in use.

        RECLAIM_PART: only those with the `span` indexes from `offset` on.
        RECLAIM_MANY: like RECLAIM_PART, for several layers.
        Only a leader of 64228979 still sends RECLAIM and RECLAIM_PART.
        """
        if header.op == Op.RECLAIM_MANY:
            self._replica.requests.answer(client, header, self._handle_all, decode_orders(payload))
            return
        if len(payload) % RANGE.size:
            raise UsageError("RECLAIM carries ranges of 8 bytes each")
        live = [(start, end) for start, end in RANGE.iter_unpack(payload)]
        order = Order(header.version, live, bool(header.flags & FLAG_KEEP_MAPS))
        if header.op != Op.RECLAIM:
            order = order._replace(start=header.offset, end=header.offset + header.span)
        self._replica.requests.answer(client, header, self._handle, order)

    async def _handle(self, client: Client, header: Header, order: Order) -> None:
        outcome = await self.remove(order)
        client.reply(header, json.dumps(outcome._asdict()).encode())

    async def _handle_all(self, client: Client, header: Header, orders: list[Order]) -> None:
        client.reply(header, json.dumps(await self.remove_all(orders)).encode())

    async def remove(self, order: Order) -> RemovalCounts:
        """Remove what an order does not name as in use, durably."""
        return (await self.remove_all([order]))[0]

    async def remove_all(self, orders: Sequence[Order]) -> list[RemovalCounts]:
        """Carry out several orders with one flush."""
        if self._replica.gate.map.restore:
            raise RetryableError(HELD)
        async with self._one_at_a_time:
            turn = Turn()
            removed = [await self._remove_dead(order, turn) for order in orders]
            # Even if nothing was removed now: an earlier attempt may not have flushed.
            await self._replica.durability.flush()
            left = [await self._count_dead(order, turn) for order in orders]
            return list(map(RemovalCounts, removed, left))

    async def _remove_dead(self, order: Order, turn: Turn) -> int:
        store, in_use, removed = self._replica.store, LiveIndexes(order.live), 0
        await turn.give_way()
        for oids in store.ids(layers=[order.layer]):
            for oid in _dead(oids, order, in_use):
                with suppress(ShortageError):  # Removing the others makes room.
                    async with self._replica.pacer.piece(Work.RECLAIM, REMOVAL_COST):
                        removed += await change_if(self._may_go, store.delete, oid)
                await turn.give_way()
            await turn.give_way()
        return removed

    async def _count_dead(self, order: Order, turn: Turn) -> int:
        in_use, left = LiveIndexes(order.live), 0
        await turn.give_way()
        for oids in self._replica.store.ids(layers=[order.layer]):
            left += sum(1 for _ in _dead(oids, order, in_use))
            await turn.give_way()
        return left

    def _may_go(self, oid: int) -> bool:
        """Return False while a task holds the object, or peering could fetch it again."""
        gate = self._replica.gate
        return not (self._replica.requests.is_held(oid) or gate.place_of(oid) in gate.peering)

    def usage(self, client: Client, header: Header, payload: Buffer) -> None:
        """USAGE: the objects that this node has, of some layers or of all."""
        if len(payload) % _LAYER.size:
            raise UsageError("USAGE carries layers of 8 bytes each")
        layers = {layer for (layer,) in _LAYER.iter_unpack(payload)}
        self._replica.requests.answer(client, header, self._usage, layers or None)

    async def _usage(self, client: Client, header: Header, layers: set[int] | None) -> None:
        store, charges = self._replica.store, not header.flags & FLAG_UNCHARGED
        found = await inventory(store, layers, header.oid or -1, USAGE_AT_ONCE, charges)
        client.reply(header, b"".join(starmap(USAGE.pack, found)))


def encode_order(order: Order) -> bytes:
    """Return a frozen layer's part of RECLAIM_MANY's payload."""
    flags = FLAG_KEEP_MAPS if order.keep_maps else 0
    head = _ORDER.pack(order.layer, order.start, order.end, flags, len(order.live))
    return head + b"".join(starmap(RANGE.pack, order.live))


def decode_orders(payload: Buffer) -> list[Order]:
    """Parse RECLAIM_MANY's payload. Raises UsageError."""
    orders, rest = [], memoryview(payload)
    while len(rest) >= _ORDER.size:
        layer, start, end, flags, count = _ORDER.unpack_from(rest)
        size_bytes = _ORDER.size + count * RANGE.size
        if size_bytes > len(rest):
            break
        live = list(RANGE.iter_unpack(rest[_ORDER.size : size_bytes]))
        orders.append(Order(layer, live, bool(flags & FLAG_KEEP_MAPS), start, end))
        rest = rest[size_bytes:]
    if rest:
        raise UsageError("RECLAIM_MANY ends within an order")
    return orders


def _dead(oids: Sequence[int], order: Order, live: LiveIndexes) -> list[int]:
    return [
        oid
        for oid in oids
        if order.start <= index_of(oid) < order.end
        and not (order.keep_maps if is_map_object(oid) else index_of(oid) in live)
    ]
