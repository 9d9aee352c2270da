"""A node's shard files: `packs/<pool>/<pg>/<id>.<slot>`. All methods block.

Always holds:
- A shard is checked before it is stored, and appears whole and durable or not at all (C1).
- A readable shard is never replaced by one of another content; a repair has the same bytes.
- What is listed is durable, even if the process that stored it was killed halfway.
- Every byte that is returned has been checked (I11). A failed write or sync is final (I5).
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from typing import NamedTuple

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from storaged.cold.pack_format import (
    MAX_HEADER_SIZE,
    ShardHeader,
    decode_header,
    decode_shard,
    pool_of_pack,
)
from storaged.cold.slices import Slice, Span
from storaged.store.disk import Disk, DiskHealth, make_directory, read_around, read_error, write_all
from storaged.store.reserve import SpaceGuard

_FILE_NAME = re.compile(r"([89a-f][0-9a-f]{15})\.([0-9]|10)")


class ShardName(NamedTuple):
    """Which shard; `pg` is that of the packed object (C4)."""

    pg: int
    pack: int
    slot: int

    @property
    def directory(self) -> str:
        """Of its stripe."""
        return _directory(pool_of_pack(self.pack), self.pg)

    @property
    def path(self) -> str:
        """Below the data directory."""
        return f"{self.directory}/{self.pack:016x}.{self.slot}"


def _directory(pool: int, pg: int) -> str:
    return f"packs/{pool}/{pg:04x}"


class ShardStore:
    """The shards in one data directory, for any number of threads.

    Args:
        cluster: the hash of the cluster's id.
    """

    def __init__(self, disk: Disk, health: DiskHealth, space: SpaceGuard, cluster: int) -> None:
        self._disk = disk
        self._health = health
        self._space = space
        self._cluster = cluster
        self._numbers = count()
        self._names = threading.Lock()
        """Held from a stripe's check until a new name is durable, and while names are listed."""
        self._synced: set[str] = set()
        """Directories that this process has made durable."""

    def put(
        self, name: ShardName, data: bytes, check_stripe: Callable[[], None] = lambda: None
    ) -> None:
        """Store a shard's file durably.

        Args:
            check_stripe: raises if the stripe has changed. Then the shard is not stored; otherwise
                every listing that begins after the check has it.

        Raises:
            CorruptError: the data is not that shard.
            UsageError: another shard has that name.
            NoSpaceError, DiskError: nothing was stored, or the disk is out of use.
        """
        header, _ = decode_shard(self._cluster, name.pack, name.slot, data)
        self._health.check()
        self._space.check(len(data))
        self._space.check_inode()
        temporary = f"tmp/shard.{next(self._numbers)}"
        try:
            self._write(temporary, data)
            with self._names:
                with suppress(ObjectNotFoundError, CorruptError):
                    if self.header(name) != header:
                        raise UsageError(f"{name.path} exists, with another content")
                self._make_durable(name.directory)
                check_stripe()
                self._disk.rename(temporary, name.path)
                self._health.sync(self._disk.fsync_dir, name.directory)
        except OSError as error:
            raise self._health.refuse(error, name.path) from error
        finally:
            with suppress(OSError):
                self._disk.unlink(temporary)

    def _write(self, path: str, data: bytes) -> None:
        fd = self._disk.open(path, create=True, truncate=True)
        try:
            write_all(self._disk, fd, data, 0)
            self._health.sync(self._disk.fdatasync, fd)
        finally:
            self._disk.close(fd)

    def _make_durable(self, directory: str) -> None:
        """Make a directory, and sync it and those above it: a killed process may not have."""
        if directory in self._synced:
            return
        if directory:
            parent = directory.rpartition("/")[0]
            self._make_durable(parent)
            if make_directory(self._disk, directory):
                self._health.sync(self._disk.fsync_dir, parent)
        self._health.sync(self._disk.fsync_dir, directory)
        self._synced.add(directory)

    def names(self, pool: int, pg: int) -> list[ShardName]:
        """Return the shards of a stripe, without reading them. Raises DiskError, NoSpaceError."""
        directory = _directory(pool, pg)
        with self._names:
            self._health.check()
            try:
                files = self._disk.listdir(directory)
                self._make_durable(directory)
            except FileNotFoundError:
                return []
            except OSError as error:
                raise self._health.refuse(error, directory) from error
        matches = filter(None, map(_FILE_NAME.fullmatch, files))
        found = (ShardName(pg, int(each[1], 16), int(each[2])) for each in matches)
        return sorted(name for name in found if name.directory == directory)

    def drop(self, name: ShardName) -> None:
        """Remove a shard, if it is here; after a power cut it may be back. Raises DiskError."""
        self._health.check()
        try:
            with suppress(FileNotFoundError):
                self._disk.unlink(name.path)
        except OSError as error:
            raise self._health.refuse(error, name.path) from error

    def header(self, name: ShardName) -> ShardHeader:
        """Return a shard's header. Raises ObjectNotFoundError, CorruptError, DiskError."""
        with self._opened(name) as fd:
            data = self._read(fd, MAX_HEADER_SIZE, 0)
        return decode_header(self._cluster, name.pack, name.slot, data)

    def read(self, name: ShardName, header: ShardHeader, start: int, end: int) -> bytes:
        """Return as much of a range of the payload as the shard has. Raises as `header`."""
        end = min(end, header.pack.payload_size(name.slot))
        if not 0 <= start < end:
            return b""
        first, skipped = divmod(start, BLOCK_SIZE)
        pages = -(-end // BLOCK_SIZE) - first
        offset = header.pack.header_size(name.slot) + first * BLOCK_SIZE
        with self._opened(name) as fd:
            data = self._read(fd, pages * BLOCK_SIZE, offset)
        header.check(first, pages, data)
        return data[skipped : skipped + end - start]

    def slice(self, name: ShardName, span: Span) -> Slice:
        """Return what a shard has of a span. Raises as `header`."""
        header = self.header(name)
        return Slice.of(header.pack, span, self.read(name, header, *span.extent(header.pack)))

    def whole(self, name: ShardName) -> bytes:
        """Return a shard's file, to copy or to scrub it. Raises as `header`."""
        with self._opened(name) as fd:
            data = self._read(fd, MAX_HEADER_SIZE + OBJECT_SIZE, 0)
        decode_shard(self._cluster, name.pack, name.slot, data)
        return data

    @contextmanager
    def _opened(self, name: ShardName) -> Iterator[int]:
        self._health.check()
        try:
            fd = self._disk.open(name.path)
            try:
                yield fd
            finally:
                self._disk.close(fd)
        except FileNotFoundError:
            raise ObjectNotFoundError(f"{name.path} is not on this node") from None
        except OSError as error:
            raise read_error(error, name.path) from error

    def _read(self, fd: int, length: int, offset: int) -> bytes:
        """Read; a bad sector gives zeros, so that only what lies in it fails its checksum."""
        data, bad = read_around(self._disk, fd, length, offset)
        self._health.unreadable += len(bad)
        return data
