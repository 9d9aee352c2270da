"""Sending reclaim's orders: in batches, to many nodes at a time, and only where objects can be.

Always holds: an order skips nodes only if all have carried out the last one for its layer, and no
group has moved for a while. Otherwise any node may have an orphan or a leftover.
"""

from __future__ import annotations

import json
import logging
from array import array
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import MALFORMED, ProtocolError, SheepError, UnreachableError
from sheepfs.core.geometry import pool_of, pool_of_layer
from sheepfs.core.pools import copies_in
from sheepfs.core.wire import Op
from sheepfs.net.router import Router
from sheepfs.runtime.tasks import for_each
from sheepfs.runtime.turns import in_turns
from storaged.space.live import Order
from storaged.space.removal import Removal, RemovalCounts, encode_order

log = logging.getLogger(__name__)

CALL_TIMEOUT_S = 60.0
NODES_AT_ONCE = 32
ORDERS_AT_ONCE = 512
BATCH_BYTES = 1 << 20
CALM_S = 600.0
"""By then, former members have cleared the groups that they left (leftovers.py)."""

_Encoded = tuple[Order, bytes]


@dataclass
class Outcome:
    """What became of some orders."""

    removed: int = 0
    failed: set[int] = field(default_factory=set)
    """Layers for which a node did not answer."""
    left: set[int] = field(default_factory=set)
    """Layers with objects that were held, for a repair, say."""
    unsure: set[int] = field(default_factory=set)
    """Layers whose objects a node may have because it was down or resyncing."""

    def is_done(self, layer: int) -> bool:
        """Return whether no node has dead objects of a layer any more."""
        return not (layer in self.failed or layer in self.left or layer in self.unsure)


class Delivery:
    """Has the nodes carry out orders; `node` is this one."""

    def __init__(self, router: Router, removal: Removal, node: int) -> None:
        self._router = router
        self._removal = removal
        self._node = node
        self._epoch = 0
        self._calm_at = inf

    def look(self) -> None:
        """Note whether the cluster map has changed."""
        if self._router.map.epoch != self._epoch:
            self._epoch, self._calm_at = self._router.map.epoch, trio.current_time() + CALM_S

    async def send(self, orders: Sequence[Order], objects: Mapping[int, bytes | None]) -> Outcome:
        """Send orders. `objects` has the packed ids of all objects of some layers."""
        self.look()
        before, outcome = self._router.map, Outcome()
        up = {node.id for node in before.nodes.values() if node.state is not NodeState.DOWN}
        known = objects if trio.current_time() >= self._calm_at else {}
        holders = {each.layer: _holders(before, known.get(each.layer), up) for each in orders}
        # Heirs first: then a base that goes with them need not be retired.
        parts = (part for order in sorted(orders, reverse=True) for part in order.parts())
        encoded = await in_turns(lambda part: (part, encode_order(part)), parts)

        async def serve(node: int) -> None:
            own = [each for each in encoded if node in holders[each[0].layer]]
            try:
                for batch in _batches(own):
                    answers = await self._tell(node, batch)
                    for (order, _), counts in zip(batch, answers, strict=True):
                        outcome.removed += counts.removed
                        if counts.left:
                            outcome.left.add(order.layer)
            except SheepError as error:
                log.warning("reclaim waits for node %d: %s", node, error)
                outcome.failed.update(order.layer for order, _ in own)

        await for_each(serve, sorted(up), NODES_AT_ONCE)
        for pool in set(map(pool_of_layer, holders)):
            if len(up) < len(before.nodes) or _was_copied(pool, before, self._router.map):
                outcome.unsure.update(layer for layer in holders if pool_of_layer(layer) == pool)
        return outcome

    async def _tell(self, node: int, batch: list[_Encoded]) -> list[RemovalCounts]:
        if node == self._node:
            return await self._removal.remove_all([order for order, _ in batch])
        link = self._router.link(node)
        if link is None:
            raise UnreachableError("it cannot be reached")
        body = b"".join(encoded for _, encoded in batch)
        _, answer = await link.call(Op.RECLAIM_MANY, body, timeout_s=CALL_TIMEOUT_S)
        try:
            rows = zip(json.loads(answer), batch, strict=True)
            return [RemovalCounts(int(removed), int(left)) for (removed, left), _ in rows]
        except MALFORMED as error:
            raise ProtocolError(f"it sent a bad RECLAIM_MANY reply: {error}") from error


def _holders(cluster_map: ClusterMap, objects: bytes | None, everybody: set[int]) -> set[int]:
    if objects is None:
        return everybody
    nodes: set[int] = set()
    for oid in array("Q", objects):
        group = cluster_map.group(oid)
        if group.joining or group.away or len(group.sync) < copies_in(pool_of(oid)):
            return everybody  # Former members keep their copies.
        nodes.update(group.sync)
    return nodes


def _batches(orders: list[_Encoded]) -> Iterator[list[_Encoded]]:
    batch: list[_Encoded] = []
    size_bytes = 0
    for order, encoded in orders:
        if batch and (len(batch) == ORDERS_AT_ONCE or size_bytes + len(encoded) > BATCH_BYTES):
            yield batch
            batch, size_bytes = [], 0
        batch.append((order, encoded))
        size_bytes += len(encoded)
    if batch:
        yield batch


def _was_copied(pool: int, before: ClusterMap, after: ClusterMap) -> bool:
    """Return whether nodes may have copied objects of a pool between two maps."""
    groups = before.pools.get(pool, ())
    return any(group.joining for group in groups) or groups != after.pools.get(pool, ())
