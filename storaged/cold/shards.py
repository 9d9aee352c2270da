"""A node's shard files: `packs/<pool>/<pg>/<id>.<slot>`. All methods but `cached_…` block.

Always holds:
- A shard is checked before it is stored, and appears whole and durable or not at all (C1).
- A readable shard is never replaced by one of another content; a repair has the same bytes.
- Each listing notices if files have gone or come by other means than `put` and the removals.
- What is listed is durable, even if the process that stored it was killed halfway.
- A shard in quarantine is not listed. It returns when it is read, since something names it.
- Only `unchecked` returns bytes that were not checked (I11). A failed write or sync is final (I5).
"""

from __future__ import annotations

import re
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import NamedTuple, TypeAlias

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from storaged.cold.pack_format import (
    MAX_HEADER_SIZE,
    ShardHeader,
    check_shard,
    decode_header,
    pool_of_pack,
)
from storaged.cold.shard_quarantine import PREFIX, ShardQuarantine
from storaged.cold.slices import NO_DATA, BlockPlace, Slice, Span, block_in, place_of_block
from storaged.store.disk import (
    Disk,
    DiskHealth,
    closed_on_error,
    fits,
    make_directory,
    opened,
    prefetcher,
    read_around,
    read_error,
    write_all,
)
from storaged.store.reserve import SpaceGuard

KEPT_OPEN = 128
"""Shards that were read last, with their headers of about 60 KiB each in memory."""
_AT_ONCE = 8
"""Blocks that one thread has the drive read together: each may take a descriptor."""
_STRIPE_NAME = re.compile(r"[0-9a-f]{4}")
_FILE_NAME = re.compile(r"([89a-f][0-9a-f]{15})\.([0-9]|10)")


class ShardName(NamedTuple):
    """Which shard; `pg` is its stripe: the group of the object when that was packed (C4)."""

    pg: int
    pack: int
    slot: int

    @property
    def group(self) -> tuple[int, int]:
        """Its cold pool and stripe."""
        return pool_of_pack(self.pack), self.pg

    @property
    def directory(self) -> str:
        """Of its stripe."""
        return directory_of(pool_of_pack(self.pack), self.pg)

    @property
    def path(self) -> str:
        """Below the data directory."""
        return f"{self.directory}/{self.pack:016x}.{self.slot}"


BlockName: TypeAlias = tuple[int, int, int, int]
"""The fields of a `ShardName`, and the number of a block in its pack."""


def directory_of(pool: int, pg: int) -> str:
    """Return where a stripe's shards are, below the data directory."""
    return f"packs/{pool}/{pg:04x}"


@dataclass(slots=True, eq=False)
class _OpenShard:
    """It closes with the last reference, so a reader need not fear its eviction."""

    fd: int
    header: ShardHeader
    disk: Disk

    def __del__(self) -> None:
        self.disk.close(self.fd)


class ShardStore:
    """The shards in one data directory, for any number of threads.

    Args:
        cluster: the hash of the cluster's id.
    """

    def __init__(self, disk: Disk, health: DiskHealth, space: SpaceGuard, cluster: int) -> None:
        self.dropped = ShardQuarantine(disk, health, space)
        self._disk = disk
        self._health = health
        self._space = space
        self._cluster = cluster
        self._numbers = count()
        self._borrowing = threading.Lock()
        self._names = threading.Lock()
        """Held from a stripe's check until a new name is durable, and while names are listed."""
        self._synced: set[str] = set()
        """Directories that this process has made durable."""
        self._counts: dict[tuple[int, int], int] = {}
        """How many files each stripe should have, once it was listed; guarded by `_names`."""
        self._surprises: deque[tuple[tuple[int, int], bool]] = deque()
        self._open: OrderedDict[tuple[int, int, int], _OpenShard] = OrderedDict()
        self._open_lock = threading.Lock()
        self._removals = 0
        """A file that was opened before a removal may have lost its name, and is not kept."""

    def put(
        self,
        name: ShardName,
        data: bytes,
        check_stripe: Callable[[], None] = lambda: None,
        floor: int = 0,
        *,
        is_whole: bool = True,
    ) -> None:
        """Store a shard's file durably.

        Args:
            check_stripe: raises if the stripe has changed. Then the shard is not stored; otherwise
                every listing that begins after the check has it.
            floor: see `SpaceGuard.check`.
            is_whole: False for what is left of a shard beyond repair, which cannot be checked.

        Raises:
            CorruptError: the data is not that shard.
            UsageError: another shard has that name.
            NoSpaceError, DiskError: nothing was stored, or the disk is out of use.
        """
        header = check_shard(self._cluster, name.pack, name.slot, data) if is_whole else None
        self._health.check()
        self._space.check_inode()
        temporary = f"tmp/shard.{next(self._numbers)}"
        try:
            with self._room_for(len(data), floor):
                self._write(temporary, data)
            with self._names:
                with suppress(ObjectNotFoundError, CorruptError):
                    if header and self.header(name).pack != header.pack:
                        raise UsageError(f"{name.path} exists, with another content")
                self._make_durable(name.directory)
                check_stripe()
                self._move_in(name, partial(self._disk.rename, temporary, name.path))
                self._forget(name)
                self._health.sync(self._disk.fsync_dir, name.directory)
        except OSError as error:
            raise self._health.refuse(error, name.path) from error
        finally:
            with suppress(OSError):
                self._disk.unlink(temporary)

    def _move_in(self, name: ShardName, rename: Callable[[], None]) -> None:
        with self._counting(name):
            try:
                rename()
            except FileNotFoundError:  # The directory has vanished; that is no failed disk.
                self._synced.clear()
                self._make_durable(name.directory)
                rename()

    @contextmanager
    def _counting(self, name: ShardName) -> Iterator[None]:
        """Enclose what may add or remove a file, while `_names` is held."""
        before = name.group in self._counts and self._exists(name)
        yield
        if name.group in self._counts:
            self._counts[name.group] += self._exists(name) - before

    def _exists(self, name: ShardName) -> bool:
        try:
            self._disk.close(self._disk.open(name.path))
        except OSError as error:
            return not isinstance(error, FileNotFoundError)
        return True

    @contextmanager
    def _room_for(self, size: int, floor: int) -> Iterator[None]:
        """Check for room. Borrowers take turns, or together they could use up the reserve."""
        if self._space.check(size, floor) >= 0:
            yield
            return
        with self._borrowing:
            self._space.check(size, floor)
            yield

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

    def names(self, pool: int, pg: int, with_quarantine: bool = False) -> list[ShardName]:
        """Return the shards of a stripe, without reading them. Raises DiskError, NoSpaceError."""
        # The quarantine first: a shard that is in use only moves from there to here.
        files = self._list(PREFIX + directory_of(pool, pg)) if with_quarantine else []
        matches = filter(None, map(_FILE_NAME.fullmatch, {*files, *self.recount(pool, pg)}))
        found = (ShardName(pg, int(each[1], 16), int(each[2])) for each in matches)
        return sorted(name for name in found if pool_of_pack(name.pack) == pool)

    def recount(self, pool: int, pg: int) -> list[str]:
        """Return a stripe's files, and note if their number is a surprise. Raises as `names`."""
        with self._names:
            files = self._list(directory_of(pool, pg), self._make_durable)
            if (expected := self._counts.get((pool, pg), len(files))) != len(files):
                self._surprises.append(((pool, pg), len(files) < expected))
            self._counts[pool, pg] = len(files)
        return files

    def _list(self, directory: str, then: Callable[[str], None] = lambda _: None) -> list[str]:
        self._health.check()
        try:
            files = self._disk.listdir(directory)
            then(directory)
        except FileNotFoundError:
            return []
        except OSError as error:
            raise self._health.refuse(error, directory) from error
        return files

    def expected(self, pool: int, pg: int) -> int:
        """Return how many files a stripe should have; 0 until it is listed. Does not block."""
        return self._counts.get((pool, pg), 0)

    def take_surprises(self) -> Iterator[tuple[tuple[int, int], bool]]:
        """Yield the stripes whose files have gone (True) or come by themselves. Does not block."""
        while self._surprises:
            yield self._surprises.popleft()

    def of_pool(self, pool: int) -> Iterator[ShardName]:
        """Yield the shards of a pool, whether the map has it or not. Raises as `names`."""
        try:
            with self._names:
                stripes = self._disk.listdir(f"packs/{pool}")
        except FileNotFoundError:
            return
        except OSError as error:
            raise self._health.refuse(error, f"packs/{pool}") from error
        for stripe in filter(_STRIPE_NAME.fullmatch, stripes):
            yield from self.names(pool, int(stripe, 16))

    def drop(self, name: ShardName) -> None:
        """Remove a shard, if it is here; after a power cut it may be back. Raises DiskError."""
        self._remove(name, self._disk.unlink)

    def quarantine(self, name: ShardName) -> None:
        """Like `drop`, for a shard that may be the last copy (I4)."""
        self._remove(name, lambda path: self.dropped.take(path, self._make_durable))

    def _remove(self, name: ShardName, remove: Callable[[str], None]) -> None:
        self._health.check()
        try:
            with self._names, self._counting(name), suppress(FileNotFoundError):
                remove(name.path)
        except OSError as error:
            raise self._health.refuse(error, name.path) from error
        self._forget(name)

    def _forget(self, name: ShardName) -> None:
        with self._open_lock:
            self._removals += 1
            shard = self._open.pop(name, None)
        del shard  # Outside the lock: the last close of a removed file frees its space.

    def header(self, name: ShardName) -> ShardHeader:
        """Return a shard's header. Raises ObjectNotFoundError, CorruptError, DiskError."""
        with self._reading(name), opened(self._disk, name.path) as fd:
            data = self._read(fd, MAX_HEADER_SIZE, 0)
        return decode_header(self._cluster, name.pack, name.slot, data)

    def read(self, name: ShardName, header: ShardHeader, start: int, end: int) -> bytes:
        """Return as much of a range of the payload as the shard has. Raises as `header`."""
        with self._opened(name) as fd:
            return _checked_range(header, start, end, partial(self._read, fd))

    def slice(self, name: ShardName, span: Span) -> Slice:
        """Return what a shard has of a span, and keep the shard open. Raises as `header`."""
        removals = self._removals
        with self._reading(name):
            shard = self._open.get(name) if span.slot != NO_DATA else None
            shard = shard or self._load(name, self._open_file(name))
            found = _slice_of(shard.header, span, partial(self._read, shard.fd))
        if span.slot != NO_DATA:
            self._keep(name, shard, removals)
        return found

    def _load(self, name: ShardName, fd: int) -> _OpenShard:
        with closed_on_error(self._disk, fd):
            data = self._read(fd, MAX_HEADER_SIZE, 0)
            return _OpenShard(fd, decode_header(self._cluster, *name[1:], data), self._disk)

    def _keep(self, name: ShardName, shard: _OpenShard, removals: int) -> None:
        with self._open_lock:
            if removals == self._removals:
                self._open[name] = shard
                self._open.move_to_end(name)
                if len(self._open) > KEPT_OPEN:
                    self._open.popitem(last=False)

    def blocks(self, rows: Mapping[int, BlockName]) -> dict[int, bytes]:
        """Return those blocks that are good, in order; `slice` tells why others are not."""
        self._health.check()
        found, items = {}, list(rows.items())
        for first in range(0, len(items), _AT_ONCE):
            some = items[first : first + _AT_ONCE]
            shards = self._open_all({ShardName(*row[:3]) for _, row in some})
            places: list[tuple[int, int, BlockPlace]] = []
            for key, row in some:
                if (shard := shards.get(row[:3])) and (at := place_of_block(shard.header, row[3])):
                    places.append((key, shard.fd, at))
            for _, fd, place in places[1:]:
                self._prefetch(fd, *place[:2])
            for key, fd, place in places:
                with suppress(OSError):
                    if block := block_in(self._disk.pread(fd, *place[:2]), place):
                        found[key] = block
        return found

    def _open_all(self, names: set[ShardName]) -> dict[tuple[int, int, int], _OpenShard]:
        """Open the shards that can be; the drive reads all their headers at once."""
        removals, fds = self._removals, {}
        shards: dict[tuple[int, int, int], _OpenShard] = {}
        for name in sorted(names):
            if shard := self._open.get(name):
                shards[name] = shard
            else:
                with suppress(OSError):
                    fds[name] = self._disk.open(name.path)
        for fd in list(fds.values())[1:]:
            self._prefetch(fd, MAX_HEADER_SIZE, 0)
        for name, fd in fds.items():
            with suppress(OSError, CorruptError):
                shards[name] = self._load(name, fd)
                self._keep(name, shards[name], removals)
        return shards

    def _prefetch(self, fd: int, length: int, offset: int) -> None:
        with suppress(OSError):
            prefetcher(self._disk)(fd, length, offset)

    def cached_block(self, row: BlockName) -> bytes | None:
        """Return a good block, if that needs no disk."""
        shard = self._open.get(name := row[:3])
        if not shard or self._health.failed or not (place := place_of_block(shard.header, row[3])):
            return None
        stored = bytearray(place[0])
        try:
            self._open.move_to_end(name)
            size = self._disk.pread_nowait(shard.fd, stored, place[1])
        except (KeyError, OSError):
            return None
        return block_in(stored, place) if size == len(stored) else None

    def cached_slice(self, name: ShardName, span: Span) -> Slice | None:
        """Like `slice`, if that needs no disk. Who asks for no data wants to know what it has."""
        shard = self._open.get(name)
        if shard is None or span.slot == NO_DATA or self._health.failed is not None:
            return None

        def read(length: int, offset: int) -> bytes:
            buffer = bytearray(length)
            return bytes(memoryview(buffer)[: self._disk.pread_nowait(shard.fd, buffer, offset)])

        try:
            self._open.move_to_end(name)
            return _slice_of(shard.header, span, read)
        except (KeyError, OSError, CorruptError):
            return None

    def whole(self, name: ShardName) -> bytes:
        """Return a shard's checked file, from the disk. Raises as `header`."""
        data = self.unchecked(name)
        check_shard(self._cluster, name.pack, name.slot, data)
        return data

    def unchecked(self, name: ShardName) -> bytes:
        """Return a file as the disk has it, not the page cache. Raises as `header`."""
        with self._opened(name) as fd:
            self._disk.drop_cache(fd)
            data = self._read(fd, MAX_HEADER_SIZE + OBJECT_SIZE, 0)
            self._disk.drop_cache(fd)  # Or a scrub would push out what clients use.
        return data

    def restore(self, name: ShardName) -> bool:
        """Take a shard out of quarantine if need be; return whether it is here (SheepError)."""
        with suppress(ObjectNotFoundError), self._opened(name):
            return True
        return False

    def _open_file(self, name: ShardName) -> int:
        with suppress(FileNotFoundError):
            return self._disk.open(name.path)
        with self._names:
            with suppress(FileNotFoundError):  # Another thread was first.
                return self._disk.open(name.path)
            fd = self._disk.open(PREFIX + name.path)
            with closed_on_error(self._disk, fd):
                if fits(self._move_in, name, partial(self.dropped.give_back, name.path, fd)):
                    self._surprises.append((name.group, False))
                    self._health.sync(self._disk.fsync_dir, name.directory)
            return fd

    @contextmanager
    def _opened(self, name: ShardName) -> Iterator[int]:
        with self._reading(name):
            fd = self._open_file(name)
            try:
                yield fd
            finally:
                self._disk.close(fd)

    @contextmanager
    def _reading(self, name: ShardName) -> Iterator[None]:
        self._health.check()
        try:
            yield
        except FileNotFoundError:
            raise ObjectNotFoundError(f"{name.path} is not on this node") from None
        except OSError as error:
            raise read_error(error, name.path) from error

    def _read(self, fd: int, length: int, offset: int) -> bytes:
        """Read; a bad sector gives zeros, so that only what lies in it fails its checksum."""
        data, bad = read_around(self._disk, fd, length, offset)
        self._health.unreadable += len(bad)
        return data


def _slice_of(header: ShardHeader, span: Span, read: Callable[[int, int], bytes]) -> Slice:
    return Slice.of(header.pack, span, _checked_range(header, *span.extent(header.pack), read))


def _checked_range(
    header: ShardHeader, start: int, end: int, read: Callable[[int, int], bytes]
) -> bytes:
    """Return a range of a payload; `read` takes length and offset in the file."""
    end = min(end, header.pack.payload_size(header.slot))
    if not 0 <= start < end:
        return b""
    first, skipped = divmod(start, BLOCK_SIZE)
    pages = -(-end // BLOCK_SIZE) - first
    data = read(pages * BLOCK_SIZE, header.pack.header_size(header.slot) + first * BLOCK_SIZE)
    header.check(first, pages, data)
    return data[skipped : skipped + end - start]
