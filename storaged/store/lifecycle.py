"""Making and deleting the files of objects. Loop only.

Always holds: no file is removed or replaced while it has heirs. It is retired instead, and comes
back if its object is made again (retired.py).
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from sheepfs.core.errors import (
    CorruptError,
    ObjectNotFoundError,
    RecoveringError,
    RetryableError,
    SheepError,
)
from sheepfs.core.geometry import format_oid
from storaged.store.directory import DataDirectory
from storaged.store.disk import Disk, make_directory
from storaged.store.entry import SUSPECT, StoredObject
from storaged.store.format import EMPTY_TABLE
from storaged.store.sharing import Sharing

log = logging.getLogger(__name__)


class Lifecycle:
    """All methods raise DiskError, or ShortageError if nothing has changed."""

    def __init__(self, directory: DataDirectory, sharing: Sharing) -> None:
        self._directory = directory
        self._disk = directory.disk
        self._health = directory.health
        self._catalog = directory.catalog
        self._files = directory.files
        self._tracker = directory.tracker
        self._retired = directory.retired
        self._sharing = sharing

    def make(self, oid: int, pool: int, pg: int) -> StoredObject:
        """Make an empty file and its entry, after `revive` found none; nothing is durable yet."""
        self._directory.space.check_inode()
        entry = StoredObject(oid, pool, pg, state=SUSPECT)
        try:
            try:
                fd = self._disk.open(entry.path, create=True)
            except FileNotFoundError:
                for made in make_directories(self._disk, pool, pg):
                    self._tracker.directory_changed(made)
                fd = self._disk.open(entry.path, create=True)
        except OSError as error:
            raise self._health.refuse(error, f"creation of {format_oid(oid)}") from error
        return self._add(entry, fd)

    def revive(self, oid: int, pool: int, pg: int) -> StoredObject | None:
        """Like `make`, with the file of the retired base of this id; None if no heir needs one.

        The table does not show what is in that file. Raises RetryableError: it is not marked.
        """
        if not (self._directory.superblock.has_retired and self._sharing.has_heirs(oid)):
            return None
        if oid not in self._directory.marks.marked:
            raise RetryableError(f"object {format_oid(oid)} is not marked as dirty")
        entry = StoredObject(oid, pool, pg, state=SUSPECT)
        try:
            fd = self._retired.revive(entry)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise self._health.refuse(error, f"creation of {format_oid(oid)}") from error
        self._add(entry, fd)
        self._retired.forget(oid)
        return entry

    def _add(self, entry: StoredObject, fd: int) -> StoredObject:
        self._tracker.directory_changed(entry.directory)
        self._files.evict()
        self._files.adopt(entry, fd, bytearray(EMPTY_TABLE))
        self._catalog.add(entry)
        return entry

    @contextmanager
    def deleted_on_error(self, oid: int, is_new: bool) -> Iterator[None]:
        """Delete a new object again if it cannot be completed."""
        try:
            yield
        except SheepError:
            if is_new and self._health.failed is None:
                self.delete(oid)
            raise

    def delete(self, oid: int) -> None:
        """Remove an object, if it is there; durable with the next flush of everything.

        Blocks if others inherit unflushed data from it.
        """
        self._health.check()
        entry = self._catalog.get(oid)
        if entry is None:
            return
        has_heirs = self._sharing.has_heirs(oid)
        if has_heirs:
            self._directory.allow_retired()
            self.sync(entry)
        try:
            if has_heirs:
                self._retired.retire(entry)
            else:
                # Close the file first: the last close of an unlinked file has to free its space.
                self.forget(entry)
                self._directory.removed.take(entry.path)
        except FileNotFoundError:
            log.warning("object %s: its file was gone already", format_oid(oid))
        except OSError as error:
            failed = self._health.refuse if has_heirs else self._health.fail
            raise failed(error, f"delete of {format_oid(oid)}") from error
        if has_heirs:
            self.forget(entry)

    def sync(self, entry: StoredObject) -> None:
        """Sync a file that outlives its object: no later flush knows of it. Blocks."""
        if self._tracker.is_unclean(entry):
            with suppress(CorruptError, ObjectNotFoundError, RecoveringError):
                self._files.acquire(entry)  # It may have been closed without a sync.
            self._files.sync(entry)

    def forget(self, entry: StoredObject) -> None:
        """Drop an object whose file loses its name."""
        self._tracker.deleted(entry)
        self._catalog.remove(entry)
        self._files.drop(entry)
        self._retired.release(entry, entry.bases)
        entry.changed = False


def make_directories(disk: Disk, pool: int, pg: int) -> list[str]:
    """Create a placement group's directories; return the parents that changed (OSError)."""
    changed = []
    if make_directory(disk, f"objects/{pool}"):
        changed.append("objects")
    if make_directory(disk, f"objects/{pool}/{pg:04x}"):
        changed.append(f"objects/{pool}")
    return changed
