"""Refusing a daemon whose node is running already, as when a host was cloned with its disk."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.records import AliveRecord
from sheepfs.metadata.store import Store
from sheepfs.metadata.stored_map import read_map

PING_S = 1.0
RENEWED_AFTER_S = 20.0
"""A lease that lasts for this long is being renewed."""


class TwinError(UsageError):
    """Another daemon runs as this node."""

    def __init__(self, node: int, address: str) -> None:
        super().__init__(
            f"node {node} is already running at {address}, so one of the two data directories is a"
            " copy of the other. To add this host as a new node, start it with an empty directory"
        )


async def refuse_twin(
    store: Store, keys: Keys, node: int, ping: Callable[[str, int], Awaitable[bool]], own: int = 0
) -> int:
    """Wait until no other run of a node is alive; return the revision of its `alive` key, or 0.

    A run whose port is closed costs no wait. A silent one is over when its lease is.

    Args:
        ping: checks whether a run is at an address (storaged.leader.ping).
        own: this daemon's incarnation, once it has one.

    Raises:
        TwinError: another run answers, or keeps its lease.
        UnreachableError: etcd does not answer.
    """

    async def is_over(address: str, incarnation: int) -> bool:
        with trio.move_on_after(PING_S):
            with suppress(UnreachableError):
                if await ping(address, incarnation):
                    raise TwinError(node, address)
                return True
            await trio.sleep_forever()
        return False

    give_up = trio.current_time() + RENEWED_AFTER_S
    while (found := await store.get(keys.alive_node(node))) is not None:
        other = AliveRecord.decode(found.value)
        if other.incarnation == own or await is_over(other.address, other.incarnation):
            return found.mod_revision
        if trio.current_time() > give_up:
            raise TwinError(node, other.address)
    # A daemon that has lost etcd, or whose disk hangs, lives without a lease.
    stored = None if own else await read_map(store, keys)
    if stored is not None and (known := stored.map.nodes.get(node)):
        await is_over(known.address, known.incarnation)
    return 0
