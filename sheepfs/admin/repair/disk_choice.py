"""The disks that an operator has chosen for a repair from quarantine.

Always holds: an object that several disks share is chosen only if all of them are.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from sheepfs.admin.repair.files import all_files
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.core.names import full_name, split_name
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.roots import Roots


class DiskChoice:
    """Tells which disks a map belongs to. A disk stands for its snapshots too.

    Args:
        disk_of: `RootMap.what` -> the name of its disk.
        chosen: the names that the operator gave.
    """

    def __init__(self, disk_of: Mapping[str, str], chosen: Collection[str]) -> None:
        self._disk_of = disk_of
        self.chosen = frozenset(chosen)

    @classmethod
    async def read(
        cls, catalog: Catalog, families: Mapping[int, Roots], names: Iterable[str] = ()
    ) -> DiskChoice:
        """Raises VdiNotFoundError if no disk has one of the names."""
        by_map = {f.record.map: full_name(split_name(f.name)[0]) for f in await all_files(catalog)}
        chosen = set(map(full_name, names))
        if unknown := chosen.difference(by_map.values()):
            raise VdiNotFoundError(f"there is no disk {', '.join(sorted(unknown))}")
        roots = (root for family in families.values() for root in family.maps)
        return cls({root.what: by_map.get(root.map, root.what) for root in roots}, chosen)

    def disks(self, maps: Iterable[str]) -> set[str]:
        """Return the names of the disks that these maps belong to."""
        return {self._disk_of.get(what, what) for what in maps}

    def has_all(self, maps: Collection[str]) -> bool:
        """Return whether there are maps, and all belong to chosen disks."""
        return bool(maps) and self.disks(maps) <= self.chosen
