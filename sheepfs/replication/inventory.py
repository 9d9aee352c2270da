"""What nodes have: the replicas of objects, as their nodes list them."""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import AsyncGenerator, Collection
from dataclasses import dataclass, field
from typing import NamedTuple

import trio
import trio.lowlevel

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import RetryableError, SheepError, UnreachableError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.pools import describe_pool
from sheepfs.core.wire import USAGE, Op
from sheepfs.net.object_lists import Listed, list_objects
from sheepfs.net.router import Router

CALL_TIMEOUT_S = 30.0
LIST_TRIES = 10
RETRY_S = 0.5
PIECE = 1024
"""Records processed in one turn of the event loop: 1 to 2 ms."""

_LAYER = struct.Struct("<Q")


class Replica(NamedTuple):
    """One node's copy of an object. Bytes in its own file, and bytes that are not holes."""

    node: int
    own: int
    data: int
    version: int


@dataclass
class Inventory:
    """What nodes have: object id -> its replicas; and the nodes that could not be asked."""

    replicas: dict[int, list[Replica]] = field(default_factory=lambda: defaultdict(list))
    unanswered: dict[int, str] = field(default_factory=dict)


async def usage_of(
    router: Router, node: int, layers: Collection[int] = (), flags: int = 0, *, after: int = 0
) -> AsyncGenerator[memoryview, None]:
    """Yield what a node has (of some layers): `USAGE` records by object id, some at a time.

    The event loop has its turn after each piece, however many objects there are.

    Args:
        after: only objects with a higher id are listed.

    Raises:
        SheepError: the node cannot be asked.
    """
    wanted = b"".join(_LAYER.pack(layer) for layer in layers)
    while True:
        link = router.link(node)
        if link is None:
            raise UnreachableError("no connection")
        _, body = await link.call(
            Op.USAGE, wanted, oid=after, flags=flags, timeout_s=CALL_TIMEOUT_S
        )
        if not body:
            return
        for start in range(0, len(body), PIECE * USAGE.size):
            yield memoryview(body)[start : start + PIECE * USAGE.size]
            await trio.lowlevel.checkpoint()
        after = USAGE.unpack_from(body, len(body) - USAGE.size)[0]


async def list_group(router: Router, pool: int, pg: int) -> list[Listed]:
    """Return a group's objects, as a `sync` member has them. Raises SheepError: none answers."""
    problem = "no connection"
    for _ in range(LIST_TRIES):
        for link in filter(None, map(router.link, router.map.pools[pool][pg].sync)):
            try:
                return await list_objects(link, pool, pg, router.map.epoch)
            except RetryableError as error:
                problem = str(error)
        await trio.sleep(RETRY_S)
    raise UnreachableError(
        f"no node lists group {pg} of the pool of {describe_pool(pool)}: {problem}"
    )


async def take_inventory(router: Router, layers: Collection[int] = (), flags: int = 0) -> Inventory:
    """Ask all nodes what they have (of some layers)."""
    found = Inventory()

    async def ask(node: int) -> None:
        try:
            async for records in usage_of(router, node, layers, flags):
                for oid, version, own, data in USAGE.iter_unpack(records):
                    replica = Replica(node, own * BLOCK_SIZE, data * BLOCK_SIZE, version)
                    found.replicas[oid].append(replica)
        except SheepError as error:
            found.unanswered[node] = str(error)

    async with trio.open_nursery() as nursery:
        for node in router.map.nodes.values():
            if node.state is NodeState.DOWN:
                found.unanswered[node.id] = "it is down"
            else:
                nursery.start_soon(ask, node.id)
    return found
