"""What a node keeps in memory of each object, and what it tells of one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from sheepfs.core.geometry import (
    BLOCK_SIZE,
    data_object,
    index_of,
    is_map_object,
    map_object,
    object_path,
)
from sheepfs.core.stripes import is_pack


class ObjectInfo(NamedTuple):
    """An object as peers compare it.

    Attributes:
        damaged: a block failed its checksum, and may not be repaired yet.
        allocated: bytes in the blocks that it owns.
    """

    oid: int
    version: int
    lineage: int
    damaged: bool
    allocated: int


class Place(NamedTuple):
    """Where a block with this checksum lies: in a base, or with 0 in the object itself."""

    base: int
    checksum: int


class Checked(NamedTuple):
    """What a check found.

    Attributes:
        blocks: numbers of the blocks whose data is not what the table says.
        read_bytes: bytes read, excluding holes.
    """

    blocks: tuple[int, ...]
    read_bytes: int

    @property
    def is_good(self) -> bool:
        """Whether nothing is wrong."""
        return not self.blocks


@dataclass(slots=True, eq=False)
class StoredObject:
    """An object that the store has.

    Attributes:
        blocks: those that it owns.
        bases: the packs that it names, perhaps more; set by the catalog.
    """

    oid: int
    pool: int
    pg: int
    version: int = 0
    lineage: int = 0
    blocks: int = 0
    bases: tuple[int, ...] = ()
    damaged: bool = False

    @property
    def directory(self) -> str:
        """Directory of the object's file."""
        return f"objects/{self.pool}/{self.pg:04x}"

    @property
    def path(self) -> str:
        """Path of the object's file in the data directory."""
        return object_path(self.oid, self.pool, self.pg)

    def info(self) -> ObjectInfo:
        """Return what peers compare."""
        return ObjectInfo(
            self.oid,
            self.version,
            self.lineage,
            self.damaged,
            self.blocks * BLOCK_SIZE,
        )


def sibling(oid: int, layer: int) -> int:
    """Return the id of the object of the same kind and index in another layer."""
    index = index_of(oid)
    return map_object(layer, index) if is_map_object(oid) else data_object(layer, index)


def base_named(oid: int, name: int) -> int:
    """Return the base of an object that a layer or a pack's id stands for."""
    return name if is_pack(name) else sibling(oid, name)
