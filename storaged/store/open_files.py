"""The cache of open object files: opened on first use, with second-chance eviction.

Always holds:
- Any thread may open a file and close clean ones; only the event loop decides that one with
  unflushed data may close. A writer makes an object unclean before it reads `entry.file`.
- A file with unflushed data is closed only after fdatasync, or if it was let go (held_files.py):
  a descriptor opened later could miss a write-back error that happened in between (I5).
- Headers are encoded and written under one lock, so a later write never has an older header.
"""

from __future__ import annotations

import logging
import resource
import threading
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, RecoveringError, RetryableError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, format_oid
from storaged.store.disk import Disk, DiskHealth, prefetcher, read_around, read_error, write_all
from storaged.store.entry import CORRUPT, OK, SUSPECT, OpenFile, Overlay, StoredObject, open_overlay
from storaged.store.format import (
    META_OFFSET,
    META_SIZE,
    SUMS,
    UNKNOWN_SUM,
    Header,
    SourcesLostError,
    decode_header,
    decode_meta,
    encode_meta,
    unchecked_table,
)
from storaged.store.lost_sources import find_sources
from storaged.store.object_catalog import ObjectCatalog

log = logging.getLogger(__name__)
_SCAN = 64
"""Entries scanned to find one that can be closed without a sync."""
_MAX_OPEN = 16_384
"""10 KiB each: 160 MiB, or twice that with unflushed data."""


def default_limit() -> int:
    """Return how many object files to keep open: 16,384, or less if the descriptor limit is low."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return _MAX_OPEN
    return max(16, min(_MAX_OPEN, soft // 4))


class OpenFiles:
    """Cache of open files. The soft limit may be doubled by files with unflushed data."""

    def __init__(
        self, disk: Disk, health: DiskHealth, cluster: int, limit: int, catalog: ObjectCatalog
    ) -> None:
        self._disk = disk
        self._health = health
        self._cluster = cluster
        self._limit = limit
        self._catalog = catalog
        self._lock = threading.Lock()
        self._meta_lock = threading.Lock()
        # A plain dict scans all its deleted items to find the first one.
        self._open: OrderedDict[int, StoredObject] = OrderedDict()
        self._pinned: set[StoredObject] = set()
        self.indexed: dict[int, int] = {}
        """Objects whose files turned out to have another version -> the one that was expected."""
        self.release: Callable[[StoredObject], bool] = lambda entry: False
        """Drops an entry's file unless it is unclean; set by the flush tracker."""

    @property
    def limit(self) -> int:
        """How many files stay open, unless more than that have unflushed data."""
        return self._limit

    def acquire(self, entry: StoredObject, *, wait: bool = True) -> OpenFile:
        """Return the entry's open file; open it and check its header if need be. May block.

        Args:
            wait: False: raise BlockingIOError if the table is not cached, and start reading it.
                The lookup of the file may block either way.

        Raises:
            ObjectNotFoundError: the file is gone.
            CorruptError: its header or table is damaged; the entry says so from now on.
            RecoveringError: its header is not the one the store knows; now a suspect.
            DiskError: it cannot be read.
        """
        for _ in range(16):
            file = entry.file
            if file is not None:
                return file
            opened = entry.opened
            try:
                file, header = self._load(entry, wait)
            except CorruptError as error:
                with self._lock:
                    if entry.opened != opened or entry.file is not None:
                        continue  # Perhaps another thread wrote the header meanwhile.
                    if entry.state == OK:
                        self._catalog.judge(entry, CORRUPT)
                log.error("%s", error)
                raise CorruptError(str(error), range(BLOCKS_PER_OBJECT)) from error
            with self._lock:
                if entry.opened != opened or entry.file is not None:
                    continue  # Another thread was faster; what was read may be old by now.
                if (header.version, header.lineage) != (entry.version, entry.lineage):
                    self._catalog.judge(entry, SUSPECT)
                    expected, entry.version = entry.version, header.version
                    self.indexed[entry.oid] = expected
                    entry.lineage = header.lineage
                    raise RecoveringError(
                        f"object {format_oid(entry.oid)} has version {header.version:#x} on disk,"
                        f" {expected:#x} was expected, or another lineage"
                    )
                # Unsharing and unpacking keep the version: a file that went back has more bases.
                if file.overlay is not None and (more := _unknown_bases(entry, file.overlay)):
                    self._catalog.set_bases(entry, entry.bases + more)
                if header.blocks != entry.blocks:  # And so does packing.
                    self._catalog.grow(entry, header.blocks - entry.blocks)
                self._publish(entry, file)
            self.evict_clean()
            return file
        raise RetryableError(f"object {format_oid(entry.oid)} is opened by too many at once")

    def peek(self, entry: StoredObject) -> OpenFile:
        """Return the entry's open file, or an uncached one if it is not open. Blocks.

        Raises: as `acquire`.
        """
        file = entry.file
        if file is not None:
            return file
        with suppress(CorruptError):
            file, header = self._load(entry)
            if (header.version, header.lineage) == (entry.version, entry.lineage):
                return file
        # The slow path detects whether another thread has changed it meanwhile.
        return self.acquire(entry)

    def is_as_written(self, entry: StoredObject, file: OpenFile) -> bool:
        """Return whether header and table on disk are those in memory, or about to be. Blocks.

        Raises OSError: they cannot be read.
        """
        with self._meta_lock:
            if entry.changed:
                return True
            sequence = file.sequence
            meta = self._read_meta(file.fd)
            try:
                header, table, _ = decode_meta(entry.oid, self._cluster, meta)
                is_good = (header.version, header.lineage) == (entry.version, entry.lineage)
                is_good = is_good and table == file.table
            except CorruptError:
                is_good = False
            # A writer sets `changed` before it changes anything.
            return is_good or entry.changed or entry.file is not file or file.sequence != sequence

    def adopt(
        self, entry: StoredObject, fd: int, table: bytearray, overlay: Overlay | None = None
    ) -> OpenFile:
        """Make `fd` the entry's open file."""
        file = OpenFile(fd, table, self._disk.close, overlay)
        with self._lock:
            self._publish(entry, file)
        return file

    def drop(self, entry: StoredObject) -> None:
        """Forget the entry's open file; nothing is written."""
        with self._lock:
            if self._open.get(entry.oid) is entry:
                del self._open[entry.oid]
            entry.file = None
            entry.opened += 1

    def all_pinned(self) -> set[StoredObject]:
        """Return the objects that a thread is changing."""
        with self._lock:
            return set(self._pinned)

    def pin(self, entry: StoredObject) -> None:
        """Keep an unclean entry unclean, and its file open, while a thread changes the object.

        A flush that ends meanwhile may have begun before the change was complete.
        """
        with self._lock:
            self._pinned.add(entry)

    def unpin(self, entry: StoredObject) -> None:
        """Undo `pin`."""
        with self._lock:
            self._pinned.discard(entry)

    def evict(self) -> None:
        """Close files that were not used lately until the limit holds. Loop only.

        Raises DiskError: there were only files with unflushed data, and a sync failed.
        """
        self.evict_clean()
        while len(self._open) > 2 * self._limit:
            with self._lock:
                entry = next((e for e in self._open.values() if e not in self._pinned), None)
            if entry is None:
                return
            self.sync(entry)
            self.drop(entry)

    def evict_clean(self) -> None:
        """Close files that were not used lately and need no sync, to the limit. Any thread."""
        # At most one pass: a caller that has just opened a file must find it open.
        if len(self._open) <= self._limit:
            return
        for _ in range(min(_SCAN, len(self._open))):
            with self._lock:
                if len(self._open) <= self._limit:
                    return
                _, entry = self._open.popitem(last=False)
                if entry.used or entry in self._pinned or not self.release(entry):
                    entry.used = False
                    self._open[entry.oid] = entry

    def sync(self, entry: StoredObject) -> None:
        """Make an open entry's file durable. Blocks. Raises DiskError."""
        file = entry.file
        if file is None:
            return
        try:
            if entry.changed:
                self.write_meta(entry, file)
            self._health.sync(self._disk.fdatasync, file.fd)
            if file.overlay is not None and file.overlay.pending:
                # What was written is durable now, and the header may say so.
                file.overlay.end_pending()
                self.write_meta(entry, file)
                self._health.sync(self._disk.fdatasync, file.fd)
                file.overlay.released = set()
            entry.synced = True
        except OSError as error:
            raise self._health.fail(error, f"sync of {format_oid(entry.oid)}") from error

    def write_meta(self, entry: StoredObject, file: OpenFile) -> None:
        """Write header and table as they are in memory (OSError)."""
        with self._meta_lock:
            header = Header(
                entry.oid,
                entry.version,
                entry.lineage,
                entry.pool,
                entry.pg,
                entry.blocks + (0 if file.overlay is None else file.overlay.leaving()),
                self._cluster,
            )
            sources = None if file.overlay is None else file.overlay.on_disk()
            meta = encode_meta(header, file.table, sources)
            self._health.insist(write_all, self._disk, file.fd, meta, META_OFFSET)
            entry.changed = False

    def overlay_of(self, entry: StoredObject, fd: int) -> Overlay | None:
        """Return an object's overlay, even if its header or its table is damaged. Blocks.

        `fd`, its file, is read if it is not open already. Raises OSError, and SourcesLostError: it
        is an overlay, and neither tells where its blocks lie.
        """
        file = entry.file
        if file is not None:
            return file.overlay
        meta = self._read_meta(fd)
        try:
            sources = decode_header(entry.oid, self._cluster, meta, strict=True)[1]
        except CorruptError as error:
            if not entry.bases and not isinstance(error, SourcesLostError):
                return None
            table = unchecked_table(meta)
            if not (entry.bases and any(table)):
                raise SourcesLostError(str(error)) from error
            sources = find_sources(self._disk, entry, fd, table, entry.bases)
        return open_overlay(entry.oid, sources)

    def unchecked_table(self, fd: int) -> tuple[int, ...]:
        """Return the table in a file whose header cannot vouch for it. Blocks. Raises OSError."""
        return unchecked_table(self._read_meta(fd))

    def table_of(self, entry: StoredObject, fd: int) -> bytearray:
        """Return an object's table; if it is damaged, one that no block matches (OSError)."""
        if (file := entry.file) is not None:
            return file.table
        try:
            return decode_meta(entry.oid, self._cluster, self._read_meta(fd))[1]
        except CorruptError:
            return bytearray(SUMS[1].pack(UNKNOWN_SUM) * BLOCKS_PER_OBJECT)

    def close(self) -> None:
        """Close all files; nothing is written."""
        with self._lock:
            for entry in self._open.values():
                entry.file = None
            self._open.clear()

    def _publish(self, entry: StoredObject, file: OpenFile) -> None:
        entry.file = file
        entry.opened += 1
        entry.used = True
        self._open[entry.oid] = entry

    def _load(self, entry: StoredObject, wait: bool = True) -> tuple[OpenFile, Header]:
        try:
            fd = self._disk.open(entry.path)
        except FileNotFoundError:
            self._catalog.remove(entry)
            raise ObjectNotFoundError(f"object {format_oid(entry.oid)}: its file is gone") from None
        except OSError as error:
            raise read_error(error, f"object {format_oid(entry.oid)}") from error
        file = OpenFile(fd, bytearray(), self._disk.close)
        cached = None if wait else self._cached_meta(fd)
        try:
            meta = cached or self._read_meta(fd)
            header, file.table, sources = decode_meta(entry.oid, self._cluster, meta)
            file.overlay = open_overlay(entry.oid, sources)
        except OSError as error:
            raise read_error(error, f"object {format_oid(entry.oid)}") from error
        return file, header

    def _cached_meta(self, fd: int) -> bytearray:
        """Return header and table from the page cache, or start reading them (BlockingIOError)."""
        meta = bytearray(META_SIZE)
        # The read that waits diagnoses any error.
        with suppress(OSError):
            if self._disk.pread_nowait(fd, meta, META_OFFSET) == META_SIZE:
                return meta
        with suppress(OSError):
            prefetcher(self._disk)(fd, META_SIZE, META_OFFSET)
        raise BlockingIOError

    def _read_meta(self, fd: int) -> bytes:
        """Read header and table; unreadable blocks show up as damage (OSError)."""
        meta, bad = read_around(self._disk, fd, META_SIZE, META_OFFSET)
        self._health.unreadable += len(bad)
        return meta


def _unknown_bases(entry: StoredObject, overlay: Overlay) -> tuple[int, ...]:
    """Return the bases that have blocks of an object, and that its entry does not name."""
    return tuple(
        base
        for number, base in enumerate(overlay.bases, 1)
        if base not in entry.bases and number in overlay.sources
    )
