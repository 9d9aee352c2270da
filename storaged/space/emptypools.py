"""Finding the pools that no VDI or snapshot uses any more, for the leader to retire them.

A retired pool counts for nothing: not for health, and not when a node is to stop or leave. It stays
in the map, because mounts and daemons rely on that, and its next layer brings it back into use.

Always holds: all families are searched only when the one that was known to use a pool no longer
does (I16).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from sheepfs.core.clustermap import ClusterMap
from sheepfs.metadata.catalog import Catalog
from storaged.leader.leader import Leader


class EmptyPoolFinder:
    """`check_etcd` raises SheepError if etcd's state is older than this node's."""

    def __init__(
        self, catalog: Catalog, leader: Leader, check_etcd: Callable[[], Awaitable[None]]
    ) -> None:
        self._roots = catalog.roots
        self._leader = leader
        self._check_etcd = check_etcd
        self._term = 0
        self._users: dict[int, int] = {}
        """Pool -> a family that uses it."""
        self._reclaims: dict[int, int] = {}

    async def look(self, current: ClusterMap, reclaims: Sequence[tuple[int, int]]) -> None:
        """Have the leader retire the pools that have become empty.

        Args:
            reclaims: family and revision of each request; every deletion makes one.

        Raises SheepError: etcd cannot be trusted now.
        """
        if self._term != self._leader.term:
            # Another leader may have handled requests meanwhile.
            self._term, self._users = self._leader.term, {}
        await self._check_users(dict(reclaims))
        if doubtful := current.used_pools.keys() - self._users.keys():
            empty = await self._roots.empty_pools(doubtful)
            self._users |= empty.users
            if empty.pools:
                await self._check_etcd()
                self._leader.retire(empty)

    async def _check_users(self, reclaims: dict[int, int]) -> None:
        for pool, family in list(self._users.items()):
            # Also when a request ends: only then are the layers of a living family forgotten.
            has_changed = reclaims.get(family) != self._reclaims.get(family)
            if has_changed and pool not in await self._roots.pools_of(family):
                del self._users[pool]
        self._reclaims = reclaims
