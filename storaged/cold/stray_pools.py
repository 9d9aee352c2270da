"""Noticing shards of cold pools that the map lacks, as after the import of older metadata.

Always holds: the directory is looked at once, at the start. Later shards are of the map's pools.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import trio

from sheepfs.core.clustermap import ClusterMap


class StrayPools:
    """`root`: the data directory; empty if it is not in a file system."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._found: list[int] = []

    async def look(self) -> None:
        """Note the pools that have a shard here."""
        self._found = await trio.to_thread.run_sync(self._with_shards, abandon_on_cancel=True)

    def _with_shards(self) -> list[int]:
        with suppress(OSError):
            pools = (path for path in Path(self._root, "packs").iterdir() if path.name.isdecimal())
            # Directories outlast their shards.
            return sorted(int(pool.name) for pool in pools if any(pool.glob("*/*")))
        return []

    def start(self, nursery: trio.Nursery) -> None:
        """Look in the background."""
        if self._root:
            nursery.start_soon(self.look)

    def status(self, cluster_map: ClusterMap) -> dict[str, list[int]]:
        """Return its part of STATUS; normally nothing."""
        stray = sorted(set(self._found).difference(cluster_map.cold, cluster_map.deleted_cold))
        return {"stray_pools": stray} if stray else {}
