"""Copies that name packs which are gone, as those in a restored directory may.

Always holds: a pack counts as gone only if more than m of its shards are known to be (C6), and is
looked for only if a node that was compared does not name it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress

from sheepfs.core.errors import RetryableError
from sheepfs.core.geometry import describe_oid
from sheepfs.turns import Turn
from storaged.engine.waiting import when_ready
from storaged.peering.evidence import Group
from storaged.peering.peer_queries import Holdings
from storaged.replica.replica import Replica

log = logging.getLogger(__name__)

PackSize = Callable[[int, int], Awaitable[int]]
"""Takes a group's number and a pack; returns how many blocks that has, or 0 if it is gone."""


class DroppedPacks:
    """Of one node; without `size`, no pack is gone."""

    def __init__(self, replica: Replica, size: PackSize | None) -> None:
        self._size = size
        self._replica = replica
        self._store = replica.store

    async def users(
        self, group: Group, oids: Iterable[int], others: Sequence[Holdings]
    ) -> set[int]:
        """Return those of a group's objects that name a pack which is gone."""
        named = set(self._store.directory.catalog.packs_of_group(*group))
        gone: set[int] = set()
        # Shards that are out of reach must not keep the group from serving its other data.
        with suppress(RetryableError):
            for pack in sorted(set[int]().union(*(named - other.packs for other in others))):
                if self._size is not None and not await self._size(group[1], pack):
                    gone.add(pack)
        found, turn = set(), Turn()
        for oid in oids if gone else ():
            await turn.give_way()
            if gone.intersection(self._store.packs_of(oid)):
                found.add(oid)
        return found

    async def put_aside(self, oid: int, check_unchanged: Callable[[], None]) -> None:
        """Quarantine such an object that nothing names, or its pack would be reported as lost."""

        def move() -> None:
            check_unchanged()
            self._store.quarantine(oid)

        async with self._replica.requests.holding(oid):
            await when_ready(move)
        log.info("%s: it was deleted, and its pack dropped; quarantined", describe_oid(oid))
