"""A node's objects in the segment store, as far as the event loop uses them without waiting.

Always holds: each object is whole, at the version that it names.
"""

from __future__ import annotations

import secrets
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import compress

from xxhash import xxh32_intdigest

from sheepfs.core.errors import (
    CorruptError,
    NoSpaceError,
    SheepError,
)
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    is_map_object,
    pg_of,
)
from sheepfs.core.room import Room
from storaged.engine.directory import SegmentDirectory
from storaged.engine.mirror import Mirror
from storaged.engine.sources import layout_of, origins_of
from storaged.engine.waiting import ask
from storaged.segments import rows
from storaged.segments.keys import SHELF
from storaged.segments.kin import Found, Sought
from storaged.segments.rows import Table
from storaged.store.base_store import FIRST_NEWER, PutAside, Usage
from storaged.store.disk import disk_error
from storaged.store.entry import ObjectInfo, StoredObject
from storaged.store.format import (
    SUMS,
    Sources,
    bitmap,
)

_ALL = SUMS[BLOCKS_PER_OBJECT]
_EARLY_SHARE = 1 / 2
_DISCARD_SHARE = 15 / 16
"""Of the reserve: a discard may need blocks for its edges (I14). A map may use all of it, since
discards and resyncs can use up this share, and the flush after them needs the map."""


class SegmentObjects:
    """The catalog answers at once. Tables and changes may raise NotReadyError.

    `pg_count`: the groups of each pool until `set_counts`; later ones are its multiples.
    """

    def __init__(self, directory: SegmentDirectory, pg_count: int) -> None:
        self.directory = directory
        self.health = directory.health
        self._catalog = directory.catalog
        self._space = directory.space
        self.has_room: Callable[[], bool] = partial(getattr, self._space, "has_room")
        """Whether a mount may acknowledge a write before this node has it (reserve.py)."""
        self.packs_of = self._catalog.packs_of
        self.has = self._catalog.__contains__
        self.has_group = self._catalog.has_group
        self.set_counts = partial(self._catalog.set_counts, pg_count)
        self.of_layer = self._catalog.of_layer
        self.activity = directory.disk.activity
        self.segments = directory.segments
        self._space.gap_bytes = self.segments.gap_bytes
        self.packed = self.segments.packed
        self.mirror = Mirror(directory, pg_count)
        lost = directory.lost_segments
        self.in_lost_segments = array("Q", self.segments.prepare_repair(lost) if lost else ())
        """The objects that the start has found to have blocks there, in order."""
        self.quarantinings = 0
        """How many copies this run has put in quarantine."""
        self._change = self.segments.now.change
        self.segments.kin.on_bequest = self._note_bequest

    def close(self, clean: bool = True) -> None:
        """Close the data directory: see `Directory.close`."""
        self.directory.close(clean)

    def get(self, oid: int) -> StoredObject | None:
        """Return what is known of an object, if it is here. Raises DiskError."""
        if self.health.failed is not None:
            self.health.check()
        return self._catalog.get(oid)

    def list(
        self,
        pool: int,
        pg: int,
        pg_count: int = 0,
        *,
        layer: int = 0,
        least: int = 0,
        most: int | None = None,
    ) -> list[ObjectInfo]:
        """Return the objects of a placement group by id: up to `most`, from the id `least` on.

        With the pool's `pg_count`, files in the wrong group are left out.
        """
        self.health.check()
        oids = (
            oid
            for oid in self._catalog.members(pool, pg, least, layer)
            if not pg_count or pg_of(oid, pg_count) == pg
        )
        return self._catalog.infos(oids, most)

    def good(self, oid: int) -> StoredObject:
        """Return an object that the segment store may be asked about, or raise why not."""
        return self._catalog.good(oid)

    def table(self, oid: int) -> Table:
        """Return a good object's slots."""
        self.good(oid)
        return self.segments.now.table(oid)

    async def relatives(self, oid: int, sought: Sought) -> Found:
        """Return the records that store some blocks of an object."""
        return await ask(self.segments.kin.find, oid, sought)

    def sums(self, oid: int) -> bytes:
        return _ALL.pack(*self.table(oid).checksums)

    def extents(self, oid: int) -> bytes:
        return bitmap(compress(range(BLOCKS_PER_OBJECT), self.table(oid).checksums))

    def layout(self, oid: int) -> Sources:
        return layout_of(self.table(oid))

    def origins(self, oid: int) -> Sequence[int]:
        """Return each block's layer or pack, if `layout` has no room for them all."""
        return origins_of(self.table(oid))

    def _note_bequest(self, name: int) -> None:
        if name < SHELF and (entry := self._catalog.get(name)):
            self.mirror.written.add((entry.pool, entry.pg))  # It may pack these blocks now.

    def note_damage(self, oid: int, error: SheepError) -> None:
        """Let lists show that a copy is damaged, if an error says so."""
        if type(error) is CorruptError and (entry := self._catalog.get(oid)):
            entry.damaged = True

    def write(self, row: rows.Write, *, early: bool = False) -> None:
        """Write or discard. `early`: the write was already acknowledged to the program."""
        if is_map_object(row.name):
            share = 1.0
        elif isinstance(row.data, int):
            share = _DISCARD_SHARE
        else:
            share = _EARLY_SHARE * early
            self._find_room(len(row.data))
        replaced = self._catalog.get(row.name) if row.parent else None
        self._change(row, share)
        if replaced:  # A resync that is under way tells by the entry that this is another object.
            self._catalog.add(replace(replaced, damaged=False))

    def _find_room(self, size_bytes: int) -> None:
        space = self._space
        if space.copies_on_write:
            # After a snapshot of the file system, even the log and the pools need new room.
            space.check(size_bytes, space.urgent_floor)
        if self.segments.pooled_bytes < size_bytes + 2 * BLOCK_SIZE:
            with suppress(NoSpaceError):  # It may be an overwrite.
                space.check(size_bytes)  # Frees what is kept only while there is room.

    def delete(self, oid: int) -> None:
        if entry := self.get(oid):
            self._change(rows.Delete(oid, entry.version))

    def quarantine(self, oid: int) -> None:
        """Move an object to quarantine, if it exists; durable after a full flush."""
        if entry := self.get(oid):
            name = rows.quarantined(oid, 1 + secrets.randbits(60))
            self._change(rows.Move(oid, entry.version, name))
            self.segments.kin.note(name)
            self.quarantinings += 1

    def keep_newer(self, oid: int) -> None:
        """Put a copy of an object in quarantine, before an older version replaces it.

        The copy shares all blocks, and the object stays, so that no crash leaves the node without
        it. The copy's name follows from its version, so a repeated call changes nothing.
        """
        version = self.good(oid).version
        name = rows.quarantined(oid, FIRST_NEWER + xxh32_intdigest(str(version).encode()))
        self._change(rows.Write(name, 0, 0, version, version, parent=oid))
        self.segments.kin.note(name)
        self.quarantinings += 1

    def remove_put_aside(self, item: PutAside) -> None:
        """Remove an object from quarantine for good, if it is there."""
        self._change(rows.Delete(kept_name(item.oid, item.name), item.version))

    def take_written(self) -> set[tuple[int, int]]:
        """Return the groups that were written to since the last call."""
        written, self.mirror.written = self.mirror.written, set()
        return self._catalog.groups_in(written)

    def check_room(self, need_bytes: int, floor: int) -> None:
        """Raise NoSpaceError unless objects may grow so much: see `SpaceGuard.check`."""
        self._space.check(need_bytes, floor - self.segments.pooled_bytes)

    def room(self) -> Room:
        """Return how full the disk is. Raises DiskError."""
        try:
            total, free = self._space.look()
        except OSError as error:
            raise disk_error(error, "usage") from error
        return Room(total, free + self.segments.pooled_bytes)

    def usage(self) -> Usage:
        """Return how full the disk is and how much of it objects use."""
        catalog = self._catalog
        return Usage(*self.room(), catalog.used_bytes, len(catalog), self.mirror.quarantined)


def kept_name(oid: int, name: str) -> int:
    """Return the store's name for a `PutAside`. Raises UsageError."""
    return rows.quarantined(oid, int(name.rpartition(".")[2]))
