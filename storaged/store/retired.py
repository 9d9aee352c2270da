"""Retired bases: the files of deleted objects, kept for the blocks that their heirs inherit.

A retired base is no object. It has no header, version or entry in the catalog, and no other node
knows of it. Its blocks are checked against the tables of its heirs.

Always holds:
- Retiring is one rename, so a deletion copies nothing (I18).
- The rename is durable before the file changes: no object comes back with holes (I3).
- An id stands for one file. If its object is made again, that begins as the retired file.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeAlias

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, RETIRED, format_oid, object_path
from sheepfs.core.stripes import is_pack
from storaged.store.disk import Disk, DiskHealth, closed_on_error
from storaged.store.entry import OpenFile, StoredObject
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.shelves import Links

Group: TypeAlias = tuple[int, int]
"""A pool, and a placement group in it."""


def retired_path(oid: int, group: Group) -> str:
    """Return the path of a retired base."""
    return object_path(oid, *group) + RETIRED


@contextmanager
def opened(disk: Disk, path: str) -> Iterator[int]:
    """Yield the descriptor of a file that exists (OSError)."""
    fd = disk.open(path)
    try:
        yield fd
    finally:
        disk.close(fd)


def open_base(disk: Disk, path: str) -> int:
    """Open the file of the object at `path`, retired or not (OSError)."""
    # The loop may rename it, either way, between two attempts.
    for each in path, path + RETIRED:
        with suppress(FileNotFoundError):
            return disk.open(each)
    return disk.open(path)


def retired_in(disk: Disk, group: Group) -> list[int]:
    """Return the ids of a group's retired bases. Blocks. Raises OSError."""
    found = []
    for name in disk.listdir(StoredObject(0, *group).directory):
        with suppress(ValueError):
            if name.endswith(RETIRED) and name == format_oid(oid := int(name[:16], 16)) + RETIRED:
                found.append(oid)
    return sorted(found)


class RetiredBases:
    """Their open files and sizes. Thread-safe.

    `due`: bases that may have blocks which no heir needs any more (shared_blocks.py).
    """

    def __init__(self, disk: Disk, health: DiskHealth, catalog: ObjectCatalog, limit: int) -> None:
        self.due: OrderedDict[int, Group] = OrderedDict()
        self.used_bytes = 0
        """Complete once compaction has listed all groups, soon after the start."""
        self._disk = disk
        self._health = health
        self._catalog = catalog
        self._limit = limit
        self._lock = threading.Lock()
        self._open: OrderedDict[int, OpenFile] = OrderedDict()
        self._forgotten = 0
        self._sizes = Links()
        """Id -> twice its blocks, plus 1 if it was trimmed to these."""

    def file(self, oid: int, wait: bool) -> OpenFile | None:
        """Return the file of a base that is no object; None as `Reader.base_file` (OSError)."""
        with self._lock:
            if (file := self._open.get(oid)) is not None:
                self._open.move_to_end(oid)
            forgotten = self._forgotten
        if file is not None or not wait:
            return file
        heir = next(filter(None, map(self._catalog.get, self._catalog.dependents(oid))), None)
        if heir is None:
            return None
        try:
            fd = open_base(self._disk, object_path(oid, heir.pool, heir.pg))
        except FileNotFoundError:
            return None
        file = OpenFile(fd, bytearray(), self._disk.close)
        with self._lock:
            # Otherwise the id may stand for another file by now.
            if self._forgotten == forgotten and oid not in self._catalog:
                self._open[oid] = file
            if len(self._open) > self._limit:
                self._open.popitem(last=False)
        return file

    def among(self, bases: Iterable[int]) -> list[int]:
        """Return the bases that are neither objects nor packs."""
        return [base for base in bases if base and not is_pack(base) and base not in self._catalog]

    def charged_to(self, oid: int) -> list[int]:
        """Return the retired bases whose oldest heir this is: it counts and packs their blocks."""
        bases, heirs = self.among(self._catalog.bases(oid)), self._catalog.dependents
        return [base for base in bases if min(heirs(base), default=0) == oid]

    def bytes_charged_to(self, oid: int) -> int:
        """Return the size of the bases in `charged_to`, as far as is known."""
        return sum(self.size(base)[0] for base in self.charged_to(oid)) * BLOCK_SIZE

    def release(self, heir: StoredObject, bases: Iterable[int]) -> None:
        """Note that an object needs less of some bases. Loop only."""
        for base in self.among(bases):
            self.due[base] = heir.pool, heir.pg

    def retire(self, entry: StoredObject) -> None:
        """Rename the synced file of an object that is being deleted (OSError). Loop only."""
        self._health.insist(self._disk.rename, entry.path, entry.path + RETIRED)
        self.forget(entry.oid)
        self.count(entry.oid, max(entry.blocks, 0))
        self.due[entry.oid] = entry.pool, entry.pg

    def revive(self, entry: StoredObject) -> int:
        """Give a retired base the name of a new object; return its descriptor (OSError). Blocks."""
        fd = self._disk.open(entry.path + RETIRED)
        with closed_on_error(self._disk, fd):
            # No power cut may bring the deleted object's header back.
            self._health.sync(self._disk.fsync_dir, entry.directory)
            self._disk.truncate(fd, OBJECT_SIZE)
            self._health.sync(self._disk.fdatasync, fd)
            self._disk.rename(entry.path + RETIRED, entry.path)
        return fd

    def forget(self, oid: int) -> None:
        """Forget a base whose file has lost its name."""
        with self._lock:
            self._open.pop(oid, None)
            self._forgotten += 1
        self.count(oid, 0)

    def size(self, oid: int) -> tuple[int, bool]:
        """Return a base's blocks as far as is known, and whether it was trimmed to these."""
        with self._lock:
            blocks, is_trimmed = divmod(sum(self._sizes.of(oid)), 2)
        return blocks, bool(is_trimmed)

    def count(self, oid: int, blocks: int, *, is_trimmed: bool = False) -> None:
        """Record what `size` returns."""
        with self._lock:
            for former in self._sizes.of(oid):
                self._sizes.remove(oid, former)
                self.used_bytes -= former // 2 * BLOCK_SIZE
            if blocks:
                self._sizes.add(oid, 2 * blocks + is_trimmed)
                self.used_bytes += blocks * BLOCK_SIZE

    def close(self) -> None:
        """Close all files."""
        with self._lock:
            self._open.clear()
