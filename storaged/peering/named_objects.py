"""Whether maps name an object. Each family's maps are read once; in doubt the answer is yes."""

from __future__ import annotations

from contextlib import suppress

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, ProtocolError
from sheepfs.core.geometry import is_map_object, layer_of
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.stale_maps import StaleMapError
from storaged.space.families import FamilyReading
from storaged.space.live import References


class NamedObjects:
    """One look at the maps. Reading raises RetryableError: etcd or a map's group must be back."""

    def __init__(self, catalog: Catalog, families: FamilyReading) -> None:
        self._catalog = catalog
        self._families = families
        self._family: dict[int, int | None] = {}
        """Layer -> its family; None: it is gone."""
        self._seen: dict[int, References | None] = {}
        """Family -> what it names; None: a map is lost, or may be stale."""
        self._unsettled: dict[int, set[int]] = {}
        """Family -> `Roots.unsettled`."""

    async def _family_of(self, layer: int) -> int | None:
        if layer not in self._family:
            self._family[layer] = await self._catalog.layers.family_of(layer)
        return self._family[layer]

    async def is_live_map(self, oid: int) -> bool:
        """Return whether this is a map object that etcd's records may name. Reads no map."""
        layer = layer_of(oid)
        if not is_map_object(oid) or (family := await self._family_of(layer)) is None:
            return False
        roots = await self._catalog.roots.of(family)
        return layer in {*roots.open, *roots.building, *(root.map for root in roots.maps)}

    async def read_unsettled(self, oid: int) -> None:
        """Read which layers of an object's family have a holder that has not detached."""
        family = await self._family_of(layer_of(oid))
        if family is not None and family not in self._unsettled:
            with suppress(ProtocolError):
                self._unsettled[family] = (await self._catalog.roots.of(family)).unsettled

    def may_be_unsettled(self, oid: int) -> bool:
        """Return whether a holder may have flushed an object, and not yet the map that names it."""
        layer = layer_of(oid)
        family = self._family.get(layer, -1)
        return family is not None and layer in self._unsettled.get(family, {layer})

    async def read(self, oid: int, *, as_served: bool = False) -> None:
        """Read the maps that could name an object; `as_served`: trust even stale ones."""
        family = await self._family_of(layer_of(oid))
        if family is not None and family not in self._seen:
            read = self._families.read_as_served if as_served else self._families.read
            try:
                self._seen[family] = await read(family)
            except (CorruptError, ObjectNotFoundError, ProtocolError, StaleMapError):
                self._seen[family] = None

    def may_name(self, oid: int) -> bool:
        """Return False if the maps were read, and none names the object."""
        family = self._family.get(layer_of(oid), -1)
        if family is None:
            return False
        seen = self._seen.get(family)
        return seen is None or seen.may_name(oid)
