"""What a node keeps in memory of each object, and what it tells of one."""

from __future__ import annotations

import struct
from typing import NamedTuple

from sheepfs.core.geometry import (
    BLOCK_SIZE,
    CLASS_BITS,
    data_object,
    format_oid,
    index_of,
    is_map_object,
    kind_and_layer,
    map_object,
)
from sheepfs.core.stripes import is_pack
from storaged.store import rows

ENTRY = struct.Struct("<QQIHHB?H")
"""A `StoredObject`, as the catalog and the file `summaries` keep it."""
FIRST_NEWER = (1 << 61) - (1 << 40)
"""Copies in quarantine with this number or a higher one were newer than their groups'."""
FIRST_GIVEN_UP = FIRST_NEWER + (1 << 32)
"""A copy that an operator had given up has this number plus the epoch of that loss."""


class StoredObject(NamedTuple):
    """An object's entry in the catalog, at the moment when it was asked for.

    Attributes:
        blocks: how many blocks the object owns.
        bucket: its placement group before any split (group_index.py).
        damaged: a block has failed its checksum, and may not be repaired yet.
        pack_count: how many packs it names.
    """

    oid: int
    version: int
    lineage: int
    blocks: int
    bucket: int
    pool: int
    damaged: bool
    pack_count: int

    @property
    def allocated(self) -> int:
        """Bytes in the blocks that the object owns."""
        return self.blocks * BLOCK_SIZE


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


class Usage(NamedTuple):
    """Space in bytes; `free` is what may still be written above the reserve."""

    total: int
    free: int
    used_by_objects: int
    objects: int
    quarantined: int


class PutAside(NamedTuple):
    """A copy in quarantine. Operators and peers know it by its `name`: "id.version.number"."""

    name: str
    oid: int
    version: int

    @classmethod
    def of(cls, stat: rows.Stat) -> PutAside:
        """Describe a record in quarantine."""
        number, oid = divmod(stat.name, rows.SHELF)
        return cls(f"{format_oid(oid)}.{stat.version:016x}.{number}", oid, stat.version)

    @property
    def store_name(self) -> int:
        """What the store's operations take in place of an object's id. Raises UsageError."""
        return rows.quarantined(self.oid, self._number)

    @property
    def was_newer(self) -> bool:
        """Whether its group had resumed with an older copy when this node returned."""
        return self._number >= FIRST_NEWER

    @property
    def loss(self) -> int:
        """The epoch in which an operator gave this copy up; 0: none did."""
        return max(0, self._number - FIRST_GIVEN_UP)

    @property
    def _number(self) -> int:
        return int(self.name.rpartition(".")[2])


def quarantined(name: str) -> tuple[int, int] | None:
    """Parse the name of a copy in quarantine into (id, version); None if it is not ours."""
    try:
        oid, version, number = name.split(".")
        return (int(oid, 16), int(version, 16)) if number.isdecimal() else None
    except ValueError:
        return None


def sibling(oid: int, layer: int) -> int:
    """Return the id of the object of the same kind and index in another layer."""
    index = index_of(oid)
    return map_object(layer, index) if is_map_object(oid) else data_object(layer, index)


def is_vague(oid: int, origin: int) -> bool:
    """Return whether the origin of an object's block may stand for several layers.

    For small writes in a device class, releases 0.4 and 0.5 stored the writer's `kind_and_layer`,
    which the family's layers in one row of serials share. A real layer that is old enough to be
    taken for such a number counts as vague too, which costs time, and some room after a repair.
    """
    return origin & CLASS_BITS == CLASS_BITS and origin <= kind_and_layer(oid)


def base_named(oid: int, name: int) -> int:
    """Return the base of an object that a layer or a pack's id stands for."""
    return name if is_pack(name) else sibling(oid, name)
