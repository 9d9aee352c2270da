"""Reading what the maps of a family name: VDIs, snapshots and clones that may share objects."""

from __future__ import annotations

from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.roots import RootMap
from storaged.scrub.mapreading import MapReading
from storaged.space.final_maps import FinalMaps
from storaged.space.live import Family, Live, References


class FamilyReading:
    """Reads all maps of a family, as a storage daemon."""

    def __init__(self, catalog: Catalog, maps: MapReading | FinalMaps) -> None:
        self._catalog = catalog
        self._maps = maps

    async def read(self, family: int) -> References:
        """Return what the family's maps name, and its layers as they were before.

        Raises SheepError: a map cannot be read, so nobody knows what it names.
        """
        live = Live()

        async def read(root: RootMap) -> None:
            await self.read_map(root, live)

        roots = await self._catalog.roots.read_maps(family, read)
        maps = {root.map for root in roots.maps}
        layers = Family(set(roots.layers), roots.open, maps, roots.building)
        return References(layers, live.indexes)

    async def read_map(self, root: RootMap, live: Live) -> set[int]:
        """Add what a map names to `live`, and return the layers. Raises SheepError."""
        layers: set[int] = set()
        async for number, page in self._maps.pages(root.map, root.maps, root.settled):
            layers.update(live.add_page(number, page))
        return layers
