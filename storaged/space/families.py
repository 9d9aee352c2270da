"""Reading what the maps of a family name: VDIs, snapshots and clones that may share objects."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from sheepfs.core.errors import RecoveringError
from sheepfs.core.geometry import map_object
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.roots import RootMap, Roots
from sheepfs.metadata.stale_maps import StaleMaps
from storaged.scrub.mapreading import MapReading
from storaged.space.live import Family, Live, References


class FamilyReading:
    """Reads all maps of a family, as a storage daemon."""

    def __init__(self, catalog: Catalog, maps: MapReading, stale: StaleMaps) -> None:
        self._stale = stale
        self._catalog = catalog
        self._maps = maps

    async def read(self, family: int, *, every_replica: bool = False) -> References:
        """Return what the family's maps name, and its layers as they were before.

        With `every_replica`, one stale copy of a map hides nothing.

        Raises:
            StaleMapError: a node may have a newer map, which names more.
            SheepError: a map cannot be read, so nobody knows what it names.
        """
        # First: a doubt may end because the newer map has replaced the one that was read.
        if outage := self._stale.last_outage():
            await self._stale.check(await self._catalog.roots.of(family))
        found = await self.read_as_served(family, every_replica=every_replica)
        if self._stale.last_outage() != outage:
            raise RecoveringError("a group lost all its members while the maps were read")
        return found

    async def read_as_served(self, family: int, *, every_replica: bool = False) -> References:
        """Like `read`, but the maps may be stale: nothing may be removed on their word."""
        live = Live()

        async def read(root: RootMap) -> None:
            await self.read_map(replace(root, settled=False) if every_replica else root, live)

        roots = await self._catalog.roots.read_maps(family, read)
        maps = {root.map for root in roots.maps}
        layers = Family(set(roots.layers), roots.open, maps, roots.building)
        return References(layers, live.indexes)

    async def check(self, family: int, maps: Iterable[RootMap]) -> None:
        """Raise as `read` does if maps may be stale. The next outage voids the answer."""
        if self._stale.last_outage():
            await self._stale.check(Roots(family, 0, list(maps)))

    async def read_map(self, root: RootMap, live: Live) -> set[int]:
        """Add what a map names to `live`, and return the layers. Raises SheepError."""
        layers: set[int] = set()
        async for number, page in self._maps.pages(root.map, root.maps, root.settled):
            layers.update(live.add_page(number, page))
        return layers

    async def versions(self, root: RootMap) -> dict[int, int]:
        """Return the version of each object of a map, by index. Raises SheepError."""
        return {
            index: await self._maps.version(map_object(root.map, index))
            for index in range(root.maps.bit_length())
            if root.maps >> index & 1
        }
