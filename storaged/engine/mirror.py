"""The catalog as a mirror of the segment store's index, so that no version needs a read.

Always holds: the catalog changes in the same step as the index, whoever makes the row.
"""

from __future__ import annotations

import struct

import trio

from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from storaged.engine.directory import SegmentDirectory
from storaged.engine.saved_catalog import SavedCatalog
from storaged.segments.keys import FAMILY, KEY, RECORD
from storaged.segments.record import HEAD

_MASK_BYTES = BLOCKS_PER_OBJECT // 8
"""The part of a mask that is about blocks."""


class Mirror:
    """Making one fills the catalog, and blocks.

    Attributes:
        written: the groups in which a version has changed.
        changed: set and removed at the next change.
    """

    def __init__(self, directory: SegmentDirectory, pg_count: int) -> None:
        self._catalog = directory.catalog
        self._pg_count = pg_count
        self.saved = SavedCatalog(directory.segments, pg_count)
        self.quarantined = self.saved.load(self._catalog)
        self.written: set[tuple[int, int]] = set()
        self.changed: trio.Event | None = None
        directory.segments.watch(self.follow)

    def follow(self, puts: dict[bytes, bytes]) -> None:
        """Take changes of the index."""
        if self.changed is not None:
            self.changed.set()
            self.changed = None
        objects = []
        for key, value in puts.items():
            kind, _, shelf, oid = KEY.unpack(key)
            if kind != RECORD or shelf:
                if kind == FAMILY and shelf:
                    self.quarantined += 1 if value else -1
            elif value:
                # What `stat_of` tells, without the cost of a `Record`.
                low, high, lineage, _, private, shared, size, _ = HEAD.unpack_from(value)
                at = HEAD.size + private
                owned = value[HEAD.size : at][:_MASK_BYTES]
                if shared:
                    owned += value[at : at + shared][:_MASK_BYTES]
                packs = struct.unpack_from(f"<{size // 8}Q", value, at + shared) if size else ()
                blocks = int.from_bytes(owned).bit_count()
                objects.append((oid, high << 64 | low, lineage, blocks, packs))
            elif entry := self._catalog.get(oid):
                self._catalog.remove(entry)
        self.written |= self._catalog.update(objects, self._pg_count)
