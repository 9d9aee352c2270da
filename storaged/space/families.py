"""Reading what the maps of a family name: VDIs, snapshots and clones that may share objects."""

from __future__ import annotations

from sheepfs.core.geometry import map_object
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.roots import RootMap
from storaged.scrub.mapreading import MapReading
from storaged.space.live import Family, Live, References


class FamilyReading:
    """Reads all maps of a family, as a storage daemon."""

    def __init__(self, catalog: Catalog, maps: MapReading) -> None:
        self._catalog = catalog
        self._maps = maps

    async def read(self, family: int, *, every_replica: bool = False) -> References:
        """Return what the family's maps name, and its layers as they were before.

        With `every_replica`, one stale copy of a map hides nothing.
        Raises SheepError: a map cannot be read, so nobody knows what it names.
        """
        live = Live()

        async def read(root: RootMap) -> None:
            settled = root.settled and not every_replica
            async for number, page in self._maps.pages(root.map, root.maps, settled):
                live.add_page(number, page)

        roots = await self._catalog.roots.read_maps(family, read)
        maps = {root.map for root in roots.maps}
        layers = Family(set(roots.layers), roots.open, maps, roots.building)
        return References(layers, live.indexes)

    async def versions(self, root: RootMap) -> dict[int, int]:
        """Return the version of each object of a map, by index. Raises SheepError."""
        return {
            index: await self._maps.version(map_object(root.map, index))
            for index in range(root.maps.bit_length())
            if root.maps >> index & 1
        }
