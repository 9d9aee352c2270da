"""What the store keeps in memory of each object, and of each open object file.

Always holds of an overlay (an object that inherits blocks from others):
- The header on disk claims a block for the object's own file only once it is durable there; until
  then it names the base (`Overlay.pending`). So whatever mix of old and new header sectors a power
  cut leaves, each block is found where it was flushed to.
- Before an object's first flush that is not needed: no map that names it is durable.
- A base is an older object, a retired one (retired.py), or a pack (packed.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import NamedTuple

from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    data_object,
    index_of,
    is_map_object,
    layer_of,
    map_object,
    object_path,
)
from sheepfs.core.stripes import is_pack
from storaged.store.format import Sources

OK = 0
SUSPECT = 1
"""Its data may differ from its table: it was dirty when the store stopped uncleanly."""
CORRUPT = 2
"""Its header or table is unreadable."""


class ObjectInfo(NamedTuple):
    """An object as peers compare it.

    Attributes:
        damaged: a block failed its checksum, and may not be repaired yet.
        allocated: bytes in the object's own file.
    """

    oid: int
    version: int
    lineage: int
    suspect: bool
    damaged: bool
    allocated: int


class Place(NamedTuple):
    """Where a block with this checksum lies: in a base, or with 0 in the object's own file."""

    base: int
    checksum: int


@dataclass(slots=True, eq=False)
class Overlay:
    """Where the blocks of an open overlay lie.

    Attributes:
        sources: a byte for each block: 0 is the own file (or a hole), k is `bases[k - 1]`.
        bases: ids of objects and packs; a base keeps its number as long as the overlay is open.
        pending: blocks whose source the header on disk must not have yet, with their former
            ones. None before the first flush, when nothing needs to be held back.
        released: other former sources, which the header on disk may name until it is synced.
    """

    sources: bytearray
    bases: list[int]
    pending: dict[int, int] | None
    released: set[int] = field(default_factory=set)

    def own(self, first: int, sums: Sequence[int]) -> None:
        """Record that blocks from `first` on were written to the own file, or are holes now."""
        sources, pending = self.sources, self.pending
        for i, entry in enumerate(sums, first):
            if sources[i]:
                if entry and pending is not None:
                    pending.setdefault(i, sources[i])
                elif not entry:
                    self.released.add(sources[i])
                sources[i] = 0

    def end_pending(self) -> None:
        """Let the header claim all pending blocks, which are durable now."""
        self.released.update(list((self.pending or {}).values()))
        self.pending = {}

    def former(self) -> set[int]:
        """Return the numbers of bases that the header on disk may name for blocks that moved."""
        # In this order: a flush adds to `released` before it removes from `pending`.
        return {*list((self.pending or {}).values()), *list(self.released)} - {0}

    def used(self) -> tuple[int, ...]:
        """Return the bases that a block is inherited from, in memory or on disk.

        Of packs only those in memory: the others may be gone, and peers trust these names (C4).
        """
        former = (n for n in self.former() if not is_pack(self.bases[n - 1]))
        numbers = {*self.sources, *former} - {0}
        return tuple(self.bases[number - 1] for number in sorted(numbers))

    def inherited(self, base: int) -> set[int]:
        """Return the blocks that lie in one base."""
        is_it = bytes([0, *(each == base for each in self.bases)]).ljust(256, b"\0")
        return set(compress(range(BLOCKS_PER_OBJECT), self.sources.translate(is_it)))

    def packed(self, blocks: Iterable[int] = range(BLOCKS_PER_OBJECT)) -> dict[int, int]:
        """Return block -> pack, for those of some blocks that lie in one."""
        packs = {number: base for number, base in enumerate(self.bases, 1) if is_pack(base)}
        if not packs:
            return {}
        sources = bytes(self.sources)
        return {i: packs[sources[i]] for i in blocks if sources[i] in packs}

    def leaving(self) -> int:
        """Return how many blocks have moved to a base, and are still own ones on disk."""
        pending = list((self.pending or {}).items())
        return sum(1 for i, number in pending if not number and self.sources[i])

    def on_disk(self) -> Sources | None:
        """Return what the header may say; None if the object inherits nothing."""
        sources = self.sources
        # Copy atomically: the loop may remove entries while a thread runs this.
        pending = list((self.pending or {}).items())
        if pending:
            sources = sources.copy()
            for i, number in pending:
                sources[i] = number
        elif sources.count(0) == BLOCKS_PER_OBJECT and not any(map(is_pack, self.bases)):
            return None
        return Sources(bytes(sources), tuple(map(name_of, self.bases)))


@dataclass(slots=True, eq=False, weakref_slot=True)
class OpenFile:
    """An open object file and its checksum table.

    Any holder of a reference may use `fd`. It closes with the last reference, so the loop may evict
    or delete an object while a thread still reads it.

    Attributes:
        table: 8 KiB, as on disk; newer than the disk's while the object is changed.
        overlay: where inherited blocks lie; None if all are in the file.
        sequence: a seqlock: grows with each write, and is odd during one. A reader thread that
            finds it even and unchanged has seen data and table that belong together.
    """

    fd: int
    table: bytearray
    close: Callable[[int], None]
    overlay: Overlay | None = None
    sequence: int = 0

    def __del__(self) -> None:
        self.close(self.fd)


@dataclass(slots=True, eq=False)
class StoredObject:
    """An object that the store has.

    Attributes:
        state: OK, SUSPECT or CORRUPT.
        blocks: allocated blocks in its own file.
        bases: objects and packs that it inherits blocks from, perhaps more; set by the catalog.
        linked: it has bases, or may be one, if only for a copy in quarantine.
        changed: the header and table in memory are newer than the file's.
        synced: it is unclean, but its file may be closed: it was synced since the last change, or
            let go (held_files.py).
        file: set while the object is open.
        opened: grows when `file` is set or dropped, so that a thread that read the table from
            disk can tell whether it is still the current one.
        used: accessed since the last eviction scan.
    """

    oid: int
    pool: int
    pg: int
    version: int = 0
    lineage: int = 0
    blocks: int = 0
    state: int = OK
    bases: tuple[int, ...] = ()
    linked: bool = False
    changed: bool = False
    synced: bool = False
    damaged: bool = False
    file: OpenFile | None = None
    opened: int = 0
    used: bool = False

    @property
    def suspect(self) -> bool:
        """Whether the object must be resolved with peers before it can be used."""
        return self.state != OK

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
            self.state != OK,
            self.damaged,
            self.blocks * BLOCK_SIZE,
        )


def sibling(oid: int, layer: int) -> int:
    """Return the id of the object of the same kind and index in another layer."""
    index = index_of(oid)
    return map_object(layer, index) if is_map_object(oid) else data_object(layer, index)


def name_of(base: int) -> int:
    """Return what stands for a base in headers: an object's layer, or a pack's id."""
    return base if is_pack(base) else layer_of(base)


def base_named(oid: int, name: int) -> int:
    """Return the base of an object that `name_of` gave this name."""
    return name if is_pack(name) else sibling(oid, name)


def open_overlay(oid: int, sources: Sources | None) -> Overlay | None:
    """Return the overlay that the header of `oid` describes, if any."""
    if sources is None or sources.sources.count(0) == BLOCKS_PER_OBJECT:
        return None
    bases = [base_named(oid, name) for name in sources.layers]
    return Overlay(bytearray(sources.sources), bases, {})
