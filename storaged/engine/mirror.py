"""The catalog as a mirror of the segment store's index, so that no version needs a read.

Always holds: the catalog changes in the same step as the index, whoever makes the row.
"""

from __future__ import annotations

import trio

from sheepfs.core.errors import (
    SheepError,
)
from sheepfs.core.geometry import (
    pg_of,
    pool_of,
)
from storaged.engine.directory import SegmentDirectory
from storaged.segments.keys import FAMILY, HIDDEN, RECORD, SHELF, name_in
from storaged.segments.listing import stat_of
from storaged.segments.record import Record
from storaged.segments.rows import Stat
from storaged.store.entry import StoredObject

_PIECE = 4096


class Mirror:
    """Making one reads all records, and blocks.

    Attributes:
        written: the groups in which a version has changed.
        changed: set at each change; whoever waits for it replaces it.
    """

    def __init__(self, directory: SegmentDirectory, pg_count: int) -> None:
        self._catalog = directory.catalog
        self._pg_count = pg_count
        self.quarantined = 0
        self.written: set[tuple[int, int]] = set()
        self.changed = trio.Event()
        self._next = 0
        while self._next < HIDDEN:
            directory.segments.list(range(self._next, HIDDEN), _PIECE, self._load)
        self.written.clear()
        directory.segments.watch(self._follow)

    def _load(self, found: list[Stat] | SheepError) -> None:
        if isinstance(found, SheepError):
            raise found
        self._next = found[-1].name + 1 if found else HIDDEN
        for stat in found:
            if stat.name < SHELF:
                self._take(stat)
            else:
                self.quarantined += 1

    def _follow(self, puts: dict[bytes, bytes]) -> None:
        self.changed.set()
        for key, value in puts.items():
            if key[0] == FAMILY and SHELF <= name_in(key) < HIDDEN:
                self.quarantined += 1 if value else -1
            elif key[0] == RECORD and (name := name_in(key)) < SHELF:
                if value:
                    self._take(stat_of(Record(name, value)))
                elif entry := self._catalog.get(name):
                    self._catalog.remove(entry)

    def _take(self, stat: Stat) -> None:
        catalog, oid = self._catalog, stat.name
        if (entry := catalog.get(oid)) is None:
            catalog.add(entry := StoredObject(oid, pool_of(oid), pg_of(oid, self._pg_count)))
        if entry.version != stat.version:
            self.written.add((entry.pool, entry.pg))
        entry.version, entry.lineage = stat.version, stat.lineage
        catalog.grow(entry, stat.blocks - entry.blocks)
        if entry.bases != stat.packs:
            catalog.set_bases(entry, stat.packs)
