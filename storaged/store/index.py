"""The index: a cache of all object headers in one file, so that startup need not read them.

Always holds:
- File names determine which objects exist; the index only saves reading their headers. The header
  of an object named in `dirty.log` or `changes` is always read.
- An object is named in `changes`, durably, before its mark leaves the dirty log. So the index is
  wrong only about objects that one of the two logs names, however old it is.
- After a clean stop the index is in the top directory and is fully valid, including which objects
  exist. While the store is open it is in `tmp/`, which older versions, unaware of `changes`, empty
  at startup.
- A missing or damaged index means reading all headers, never a different result. So a store that
  has no room for it runs without one.
"""

from __future__ import annotations

import logging
import struct
from array import array
from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from contextlib import suppress
from enum import Enum
from itertools import islice
from operator import ge, itemgetter

from xxhash import xxh3_64, xxh3_64_intdigest

from sheepfs.core.errors import ShortageError
from sheepfs.core.wire import Buffer
from storaged.store.disk import (
    Disk,
    DiskHealth,
    fits,
    must_succeed,
    read_if_good,
    replacing,
    write_all,
)
from storaged.store.entry import base_named, name_of
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.recordlog import RecordLog
from storaged.store.shelves import RECORD

log = logging.getLogger(__name__)
INDEX = "index"
RUNNING = "tmp/running.index"
CHANGES = "tmp/changes"
MAX_CHANGES = 16_384
"""Rewrite the index when `changes` has more objects: their headers are read after a crash."""
_MAGIC = b"SHEEPIDX"
_LAYER = struct.Struct("<Q")
_HEADER = struct.Struct("<8sQQ")
"""magic, number of records, xxh3 of all that follows: the records (`RECORD`), then the layers of
the bases of all of them, 8 bytes each, in their order."""
_PIECE = 256 << 10


class IndexKind(Enum):
    """The kind of index found at startup."""

    CLEAN = "the index of a clean stop"
    RUNNING = "one that is wrong about what the logs name"
    NOTHING = "none that can be trusted"


class Index:
    """The index of one open store. One thread at a time."""

    def __init__(self, disk: Disk, health: DiskHealth, catalog: ObjectCatalog) -> None:
        self._disk = disk
        self._health = health
        self._catalog = catalog
        self._changes = RecordLog(disk, CHANGES, b"SHEEPCHG", "<Q")
        self._added: set[int] = set()
        """Known to be in `changes`: a mark that expires again and again is recorded once."""

    def load(self, marked: AbstractSet[int] | None) -> IndexKind:
        """Fill the catalog with what is known without reading object files (OSError).

        `marked`: the objects that the dirty log names; None: some may be missing.
        """
        changed, is_damaged = self._changes.load()
        is_damaged = is_damaged or self._changes.was_torn
        found = _read(self._disk, INDEX)
        if found is None:
            _remove(self._disk, INDEX)
        else:
            # Before anything may change.
            if not (fits(self._changes.start, ()) and fits(self._disk.rename, INDEX, RUNNING)):
                _remove(self._disk, RUNNING)
                _remove(self._disk, INDEX)
            must_succeed(self._disk.fsync_dir, "tmp")
            must_succeed(self._disk.fsync_dir, "")
            self._catalog.load(*found)
            return IndexKind.CLEAN
        found = None if is_damaged or marked is None else _read(self._disk, RUNNING)
        if found is None or marked is None:
            # Remove it before the logs are rewritten, which would make it look valid again.
            _remove(self._disk, RUNNING)
            return IndexKind.NOTHING
        if not fits(self._changes.start, changed):
            _remove(self._disk, RUNNING)
        self._catalog.load(*found)
        for oid in marked | {oid for (oid,) in changed}:
            entry = self._catalog.get(oid)
            if entry is not None:
                self._catalog.remove(entry)
        return IndexKind.RUNNING

    def begin(self) -> None:
        """Write the index of a store that has none, if there is room (OSError)."""
        _remove(self._disk, RUNNING)
        self._added.clear()
        if fits(self._changes.rewrite, ()):
            fits(self._write, RUNNING)

    def add_changed(self, oids: Collection[int]) -> None:
        """Record durably that the index is stale for these objects.

        Raises:
            ShortageError: nothing was recorded.
            DiskError: the disk failed; the store is out of use.
        """
        new = [oid for oid in oids if oid not in self._added]
        if not (new and self._changes.is_started):
            return
        try:
            self._changes.append([(oid,) for oid in new])
        except OSError as error:
            raise self._health.refuse(error, CHANGES) from error
        self._added.update(new)

    def renew(self) -> None:
        """Rewrite the index if it is stale for many objects. Blocks.

        Nothing is added to `changes` meanwhile: an object that changes now is in the dirty log.

        Raises DiskError: the disk failed; the store is out of use.
        """
        try:
            if not self._changes.is_started:
                self.begin()
            elif self._changes.count > MAX_CHANGES:
                self._write(RUNNING)
                self._added.clear()
                self._changes.rewrite(())
        except OSError as error:
            # On a full disk the old one stays in use.
            refused = self._health.refuse(error, RUNNING)
            if not isinstance(refused, ShortageError):
                raise refused from error

    def write_final(self) -> None:
        """Write the index of a clean stop (OSError)."""
        self._write(INDEX)

    def close(self) -> None:
        """Close the file of changes."""
        self._changes.close()

    def _write(self, path: str) -> None:
        """Write the index in steps, so that other threads get their turn (OSError)."""
        count = 0
        check = xxh3_64()
        layers: list[int] = []
        with replacing(self._disk, path) as fd:
            offset = _HEADER.size

            def write(data: Buffer) -> None:
                nonlocal offset
                write_all(self._disk, fd, data, offset)
                check.update(data)
                offset += len(data)

            waiting = bytearray()
            for records, bases in self._catalog.records():
                count += len(records) // RECORD.size
                layers += map(name_of, bases)
                waiting += records
                if len(waiting) >= _PIECE:
                    write(waiting)
                    waiting = bytearray()
            write(waiting + struct.pack(f"<{len(layers)}Q", *layers))
            write_all(self._disk, fd, _HEADER.pack(_MAGIC, count, check.intdigest()), 0)


def _remove(disk: Disk, path: str) -> None:
    """Remove a file durably, if it is there (OSError)."""
    with suppress(FileNotFoundError):
        disk.unlink(path)
        must_succeed(disk.fsync_dir, path.rpartition("/")[0])


def stopped_cleanly(disk: Disk) -> bool:
    """Return whether there is an index of a clean stop; nothing is changed (OSError)."""
    return _checked(disk, INDEX) is not None


def _read(disk: Disk, path: str) -> tuple[array[int], Buffer, Iterable[tuple[int, int]]] | None:
    """Return what `ObjectCatalog.load` takes; None if there is no valid index (OSError)."""
    found = _checked(disk, path)
    if found is None:
        return None
    body, count = found
    records: Buffer = body[: count * RECORD.size]
    oids = array("Q", map(itemgetter(0), RECORD.iter_unpack(records)))
    layers = (layer for (layer,) in _LAYER.iter_unpack(body[len(records) :]))
    bases = (
        (fields[0], base_named(fields[0], layer))
        for fields in RECORD.iter_unpack(records)
        if fields[-1]
        for layer in islice(layers, fields[-1])
    )
    if any(map(ge, oids, islice(oids, 1, None))):
        # Former versions wrote them in any order.
        records = b"".join(RECORD.pack(*fields) for fields in sorted(RECORD.iter_unpack(records)))
        oids = array("Q", sorted(oids))
    return oids, records, bases


def _checked(disk: Disk, path: str) -> tuple[memoryview, int] | None:
    """Return the records and what follows, and their number; None: missing or damaged."""
    data = read_if_good(disk, path)
    if data is None:
        return None
    if len(data) >= _HEADER.size:
        magic, count, check = _HEADER.unpack_from(data)
        body = memoryview(data)[_HEADER.size :]
        if magic == _MAGIC and xxh3_64_intdigest(body) == check:
            return body, count
    log.warning("%s is damaged", path)
    return None
