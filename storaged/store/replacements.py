"""The new file of an object that is made again, as by a write after a discard.

The stored map may still name that object. If a power cut kept the file's name but not its header,
it would pass for a file that has lost flushed data, and reads would fail (I3). So the header is
synced before the file takes the old one's place.
"""

from __future__ import annotations

from contextlib import suppress

from sheepfs.core.geometry import format_oid
from storaged.store.directory import DataDirectory
from storaged.store.disk import closed_on_error, write_all
from storaged.store.entry import StoredObject
from storaged.store.format import EMPTY_TABLE, META_OFFSET, Header, cluster_hash, encode_meta


class Replacements:
    """Files in `tmp/` that are about to replace those of objects. A start removes unused ones."""

    def __init__(self, directory: DataDirectory) -> None:
        self._disk = directory.disk
        self._health = directory.health
        self._cluster = cluster_hash(directory.superblock.cluster)
        self._versions: dict[int, int] = {}

    def is_prepared(self, oid: int, version: int) -> bool:
        """Return whether `prepare` was called for this creation."""
        return self._versions.get(oid) == version

    def prepare(self, entry: StoredObject, version: int) -> None:
        """Make the next file of a held object durable. Blocks. Raises ShortageError, DiskError."""
        disk, oid = self._disk, entry.oid
        self._health.check()
        self._versions.pop(oid, None)
        header = Header(oid, version, 0, entry.pool, entry.pg, 0, self._cluster)
        try:
            fd = disk.open(_path(oid), create=True, truncate=True)
            try:
                write_all(disk, fd, encode_meta(header, EMPTY_TABLE), META_OFFSET)
                self._health.sync(disk.fdatasync, fd)
            finally:
                disk.close(fd)
        except OSError as error:
            self._remove(oid)
            raise self._health.refuse(error, f"write to {format_oid(oid)}") from error
        self._versions[oid] = version

    def replace(self, entry: StoredObject, version: int) -> int:
        """Put the prepared file, or else an empty one, in an object's place; open it (OSError)."""
        is_prepared = self._versions.pop(entry.oid, None) == version
        fd = self._disk.open(_path(entry.oid), create=True, truncate=not is_prepared)
        with closed_on_error(self._disk, fd):
            self._disk.rename(_path(entry.oid), entry.path)
        return fd

    def drop(self, oid: int) -> None:
        """Remove the file of a creation that was refused: it may lie in the reserve (I14)."""
        if self._versions.pop(oid, None) is not None:
            self._remove(oid)

    def _remove(self, oid: int) -> None:
        with suppress(OSError):
            self._disk.unlink(_path(oid))


def _path(oid: int) -> str:
    return f"tmp/{format_oid(oid)}"
