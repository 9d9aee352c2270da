"""The disk seam: every system call that the store makes on its data directory.

Always holds:
- Paths are relative to the data directory; nothing outside it is reached.
- What was written is on stable storage only after `fdatasync`, a new or removed name only after
  `fsync_dir`. `rename` is atomic.
- `syncfs` alone makes nothing durable: see `Disk.has_reliable_syncfs`.
- The kernel never reads ahead by itself: that would mark pages, at which a mount's read could wait
  for the disk (sheepfs.replication.cached_file). Streams use `prefetch`.
- Implementations may be called from several threads at once.

`FileDisk` is the real one. The tests' FaultyDisk loses power, tears, rots, fills and fails, and
passes the same conformance tests (tests/unit/storaged/store/test_disk.py).
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Protocol, TypeVar, TypeVarTuple

from sheepfs.core.errors import CorruptError, DiskError, NoSpaceError, SheepError, ShortageError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.core.wire import Buffer
from sheepfs.runtime import syscalls
from storaged.store import extent_map, file_systems

log = logging.getLogger(__name__)
_PUNCH_HOLE_KEEP_SIZE = 0x02 | 0x01
"""FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE. Source: linux/falloc.h."""
_SYNC_LOCKS = 251
WRITE_SIZE = 64 << 10
"""The most that one call writes. The page cache makes folios as large as the write, and every later
small write walks a whole folio: three times the work after a write of 4 MiB."""
_PREFETCH_SIZE = 128 << 10
"""The kernel cuts a hint to the device's readahead or largest request, which may be this small."""
_WRITES = (4, 11, 15)
"""Columns of writes, discards and flushes in a block device's statistics."""
_Target = TypeVar("_Target", int, str)
_Arguments = TypeVarTuple("_Arguments")
_NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})
_NO_DESCRIPTORS = frozenset({errno.EMFILE, errno.ENFILE})
_UNREADABLE = frozenset({errno.EIO, errno.ENODATA, errno.EILSEQ, errno.EUCLEAN, errno.EBADMSG})
"""Errors from a bad sector, or from damage that the file system has detected."""


class NoDescriptorsError(ShortageError):
    """No file can be opened just now. Unlike a full disk, that stops reads too."""


class SyncError(OSError):
    """A sync failed. Whatever its errno, data may be lost: nobody may go on, or retry it (I5)."""


class DiskSpace(NamedTuple):
    """Size of the file system and what an ordinary user may still write, in bytes."""

    total: int
    free: int


class Inodes(NamedTuple):
    """How many files a file system can have, and how many more; a total of 0: no fixed limit."""

    total: int
    free: int


class Activity(NamedTuple):
    """A disk's I/O counters since boot, for all processes."""

    read: int
    """Completed read requests."""
    written: int
    """Completed write, discard and cache flush requests."""
    busy_ms: int = 0
    """For how long it has had any request to work on."""

    @property
    def completed(self) -> int:
        """Requests of all kinds."""
        return self.read + self.written


class Disk(Protocol):
    """What the store needs of a disk. Every method raises OSError as the kernel does."""

    root: str
    """Absolute path at which programs of this host find its files; empty: nowhere."""
    has_reliable_syncfs: bool
    """Whether `syncfs`, followed by `fdatasync` of any one file, makes everything durable."""

    def open(self, path: str, *, create: bool = False, truncate: bool = False) -> int:
        """Open for reading and writing; return a descriptor."""

    def close(self, fd: int, /) -> None:
        """Close a descriptor."""

    def pread(self, fd: int, length: int, offset: int, /) -> bytes:
        """Read; fewer bytes only at the end of the file, or before a bad sector. May block."""

    def pread_nowait(self, fd: int, buffer: bytearray, offset: int, /) -> int:
        """Fill `buffer` from the page cache; return the byte count. BlockingIOError if cold."""

    def prefetch(self, fd: int, length: int, offset: int, /) -> None:
        """Start reading a range into the page cache. Blocks only while the disk is congested."""

    def pwrite(self, fd: int, data: Buffer, offset: int, /) -> int:
        """Write; return the bytes written, which may be fewer."""

    def punch(self, fd: int, offset: int, length: int, /) -> None:
        """Make a range read as zeros and give its space back; the file's size stays."""

    def allocated(self, fd: int, /) -> int:
        """Return about how many bytes a file takes."""

    def truncate(self, fd: int, size: int, /) -> None:
        """Cut or grow the file to `size` bytes."""

    def changed(self, fd: int, /) -> float:
        """Return when a file was last written or punched, in seconds since 1970."""

    def set_changed(self, fd: int, seconds: float, /) -> None:
        """Set what `changed` returns, until the next change; not durably."""

    def fdatasync(self, fd: int, /) -> None:
        """Make a file's content and size durable."""

    def drop_cache(self, fd: int, /) -> None:
        """Evict a file's clean pages from the page cache, where possible."""

    def fsync_dir(self, path: str) -> None:
        """Make a directory's entries durable."""

    def syncfs(self) -> None:
        """Write back the whole file system. On XFS, data may stay in the disk's cache."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing any file of that name."""

    def unlink(self, path: str) -> None:
        """Remove a file."""

    def mkdir(self, path: str) -> None:
        """Make one directory. Raises FileExistsError."""

    def listdir(self, path: str) -> list[str]:
        """Names in a directory."""

    def space(self) -> DiskSpace:
        """Ask the file system how full it is."""

    def inodes(self) -> Inodes:
        """Ask the file system how many more files it takes."""

    def activity(self) -> Activity | None:
        """Return the disk's I/O counters without blocking on it; None if unknown."""

    def lock(self, path: str) -> int:
        """Lock a file for this process until its descriptor closes; BlockingIOError if held."""


class FileDisk:
    """A directory of a real file system."""

    def __init__(self, root: Path) -> None:
        """Open `root`, which must exist (OSError)."""
        self.root = os.path.abspath(root)
        # One descriptor for the life of the store: syncfs(2) reports a write-back error once to
        # each descriptor that was open when it happened, so a fresh one could miss it.
        self._root_fd = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        # For `fsync_dir` when no descriptor is left. Its errors are not taken from the first one.
        self._spare_fd = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._spare_lock = threading.Lock()
        self._spare_error = 0
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]
        statfs = (ctypes.c_ulong * 32)()  # Room for a struct statfs, which begins with the type.
        self._libc.fstatfs(self._root_fd, statfs)
        self.has_reliable_syncfs = statfs[0] in file_systems.RELIABLE_SYNCFS
        self.copies_on_write = statfs[0] in file_systems.COPY_ON_WRITE
        self.is_btrfs = statfs[0] == file_systems.BTRFS
        self.file_system = file_systems.identify(self._root_fd, root, is_btrfs=self.is_btrfs)

    def __del__(self) -> None:
        for fd in (getattr(self, "_root_fd", -1), getattr(self, "_spare_fd", -1)):
            if fd >= 0:
                os.close(fd)

    # Straight to the system call: a Python frame here would cost a tenth of a 4 KiB write.
    close = staticmethod(os.close)
    pread = staticmethod(os.pread)
    pwrite = staticmethod(os.pwrite)
    truncate = staticmethod(os.ftruncate)
    fdatasync = staticmethod(os.fdatasync)
    extents = staticmethod(extent_map.read)

    def open(self, path: str, *, create: bool = False, truncate: bool = False) -> int:
        flags = os.O_RDWR | os.O_CLOEXEC
        if create:
            flags |= os.O_CREAT
        if truncate:
            flags |= os.O_TRUNC
        fd = os.open(path, flags, 0o600, dir_fd=self._root_fd)
        if create and self.is_btrfs:
            file_systems.overwrite_in_place(fd)
        with suppress(OSError):  # It is no regular file, which its first use reports.
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
        return fd

    def pread_nowait(self, fd: int, buffer: bytearray, offset: int, /) -> int:
        """See Disk; a file system without RWF_NOWAIT always looks cold."""
        try:
            return syscalls.preadv(fd, (buffer,), offset, syscalls.RWF_NOWAIT)
        except OSError as error:
            if error.errno == errno.EOPNOTSUPP:
                raise BlockingIOError(errno.EAGAIN, "no RWF_NOWAIT here") from error
            raise

    def prefetch(self, fd: int, length: int, offset: int, /) -> None:
        for done in range(0, length, _PREFETCH_SIZE):
            size = min(_PREFETCH_SIZE, length - done)
            os.posix_fadvise(fd, offset + done, size, os.POSIX_FADV_WILLNEED)

    def punch(self, fd: int, offset: int, length: int, /) -> None:
        """See Disk; where holes cannot be punched, zeros are written."""
        if self._libc.fallocate(fd, _PUNCH_HOLE_KEEP_SIZE, offset, length) == 0:
            return
        number = ctypes.get_errno()
        if number != errno.EOPNOTSUPP:
            raise OSError(number, os.strerror(number))
        # Only over data: zeros in a hole would take space.
        end = offset + length
        for start in range(offset - offset % BLOCK_SIZE, end, BLOCK_SIZE):
            at = max(start, offset)
            data, bad = read_around(self, fd, BLOCK_SIZE, start)
            if bad or data[at - start : end - start].strip(b"\0"):
                write_all(self, fd, bytes(min(end, start + BLOCK_SIZE) - at), at)

    def allocated(self, fd: int, /) -> int:
        return os.fstat(fd).st_blocks * 512

    def changed(self, fd: int, /) -> float:
        return os.fstat(fd).st_mtime

    def set_changed(self, fd: int, seconds: float, /) -> None:
        os.utime(fd, (seconds, seconds))

    def drop_cache(self, fd: int, /) -> None:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def fsync_dir(self, path: str) -> None:
        flags = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
        try:
            fd = os.open(path or ".", flags, dir_fd=self._root_fd)
        except OSError as error:
            if error.errno not in _NO_DESCRIPTORS or not self.has_reliable_syncfs:
                raise
            self._sync_all_directories()
            return
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def _sync_all_directories(self) -> None:
        """Sync without opening anything: a sync that fails takes the disk out for good (I5)."""
        with self._spare_lock:
            # The kernel reports an error only once, so later callers are told from here.
            if not self._spare_error and self._libc.syncfs(self._spare_fd) != 0:
                self._spare_error = ctypes.get_errno()
            if self._spare_error:
                raise OSError(self._spare_error, os.strerror(self._spare_error))
            os.fsync(self._spare_fd)

    def syncfs(self) -> None:
        if self._libc.syncfs(self._root_fd) != 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new, src_dir_fd=self._root_fd, dst_dir_fd=self._root_fd)

    def unlink(self, path: str) -> None:
        os.unlink(path, dir_fd=self._root_fd)

    def mkdir(self, path: str) -> None:
        os.mkdir(path, 0o700, dir_fd=self._root_fd)

    def listdir(self, path: str) -> list[str]:
        return os.listdir(os.path.join(self.root, path))

    def space(self) -> DiskSpace:
        stat = os.fstatvfs(self._root_fd)
        return DiskSpace(stat.f_blocks * stat.f_frsize, stat.f_bavail * stat.f_frsize)

    def inodes(self) -> Inodes:
        stat = os.fstatvfs(self._root_fd)
        # Some file systems say -1 for "unlimited".
        is_limited = 0 <= stat.f_favail <= stat.f_files
        return Inodes(stat.f_files, stat.f_favail) if is_limited else Inodes(0, 0)

    def activity(self) -> Activity | None:
        """See Disk; a file system on several devices, or on none, has no such figures."""
        try:
            device = os.fstat(self._root_fd).st_dev
            with open(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat") as file:
                counts = [int(word) for word in file.read().split()]
        except (OSError, ValueError):
            return None
        # Source: linux, Documentation/block/stat.rst. Older kernels do not count flushes.
        written = sum(counts[place] for place in _WRITES if place < len(counts))
        return Activity(counts[0], written, busy_ms=counts[9])

    def lock(self, path: str) -> int:
        fd = self.open(path, create=True)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BaseException:
            os.close(fd)
            raise
        return fd


@contextmanager
def opened(disk: Disk, path: str) -> Iterator[int]:
    """Yield the descriptor of a file that exists (OSError)."""
    fd = disk.open(path)
    try:
        yield fd
    finally:
        disk.close(fd)


@contextmanager
def closed_on_error(disk: Disk, fd: int) -> Iterator[None]:
    """Close a descriptor that has no owner yet if the block raises."""
    try:
        yield
    except BaseException:
        disk.close(fd)
        raise


def trusts_syncfs(disk: Disk) -> bool:
    """Return `Disk.has_reliable_syncfs`; an implementation that does not say is not trusted."""
    return getattr(disk, "has_reliable_syncfs", False)


def copies_on_write(disk: Disk) -> bool:
    """Return whether an overwrite may need room: on btrfs, of old files and after a snapshot."""
    return getattr(disk, "copies_on_write", False)


def file_system_of(disk: Disk) -> str:
    """Return what `file_systems.identify` says of a disk; empty if that is unknown."""
    return getattr(disk, "file_system", "")


def inodes_of(disk: Disk) -> Inodes:
    """Return `Disk.inodes`; an implementation that does not say has no limit (OSError)."""
    return disk.inodes() if hasattr(disk, "inodes") else Inodes(0, 0)


def prefetcher(disk: Disk) -> Callable[[int, int, int], None]:
    """Return `Disk.prefetch`; for an implementation without it, a function that does nothing."""
    return getattr(disk, "prefetch", lambda *_: None)


def write_all(disk: Disk, fd: int, data: Buffer, offset: int) -> None:
    """Write all of `data`, however many calls it takes (OSError)."""
    done = 0
    while done < len(data):
        step = disk.pwrite(fd, memoryview(data)[done : done + WRITE_SIZE], offset + done)
        if step <= 0:
            raise OSError(errno.EIO, "the drive takes no more bytes")
        done += step


def read_if_good(disk: Disk, path: str) -> bytes | None:
    """Return a whole small file; None if it is not there, or the disk cannot read it (OSError)."""
    try:
        return read_file(disk, path)
    except FileNotFoundError:
        return None
    except OSError as error:
        if error.errno not in _UNREADABLE:
            raise
        log.error("%s cannot be read: %s", path, error.strerror or error)
        return None


def read_file(disk: Disk, path: str) -> bytes:
    """Return a whole small file (OSError, FileNotFoundError)."""
    fd = disk.open(path)
    try:
        pieces = []
        offset = 0
        while piece := disk.pread(fd, 1 << 20, offset):
            pieces.append(piece)
            offset += len(piece)
        return b"".join(pieces)
    finally:
        disk.close(fd)


def read_around(disk: Disk, fd: int, length: int, offset: int) -> tuple[bytes, list[int]]:
    """Read whole blocks; those that the disk cannot read are zeros. Blocks.

    Also returns the numbers of the unreadable blocks, counted from `offset`. The caller must use
    these or a checksum to tell them from real zeros. Raises OSError for any other failure.
    """
    data = _read_until_bad(disk, fd, length, offset)
    if data is not None and len(data) == length:
        return data, []
    # Linux returns a short read before a bad sector, as it does at the end of a file.
    found = bytearray(data or b"")
    bad = []
    while len(found) < length:
        at = offset + len(found)
        piece = _read_until_bad(disk, fd, length - len(found), at)
        if piece is None:
            piece = _read_until_bad(disk, fd, BLOCK_SIZE, at)
        if piece is None:
            bad.append(len(found) // BLOCK_SIZE)
            piece = bytes(BLOCK_SIZE)
        elif not piece:
            break
        found += piece
    return bytes(found), bad


def _read_until_bad(disk: Disk, fd: int, length: int, offset: int) -> bytes | None:
    """Read up to a bad sector or the end of the file; None if the first sector is bad (OSError)."""
    try:
        return disk.pread(fd, length, offset)
    except OSError as error:
        if error.errno not in _UNREADABLE:
            raise
        return None


def must_succeed(sync: Callable[[*_Arguments], None], *target: *_Arguments) -> None:
    """Sync; any failure means lost data, even if the kernel says "no space" (SyncError)."""
    try:
        sync(*target)
    except OSError as error:
        raise SyncError(error.errno, f"sync failed ({error.strerror or error})") from error


@contextmanager
def replacing(disk: Disk, path: str) -> Iterator[int]:
    """Replace a file durably with what is written to the yielded descriptor.

    After a crash it is the old or the new one, as a whole.

    Raises OSError: unless it is a SyncError, the old file is still in place.
    """
    temporary = "tmp/" + path.replace("/", ".")
    fd = disk.open(temporary, create=True, truncate=True)
    try:
        yield fd
        disk.fdatasync(fd)
        disk.rename(temporary, path)
    except OSError:
        with suppress(OSError):  # It may hold the last free blocks.
            disk.unlink(temporary)
        raise
    finally:
        disk.close(fd)
    must_succeed(disk.fsync_dir, path.rpartition("/")[0])


def replace_file(disk: Disk, path: str, data: Buffer) -> None:
    """Replace a small file durably. Raises as `replacing` does."""
    with replacing(disk, path) as fd:
        write_all(disk, fd, data, 0)


def make_directory(disk: Disk, path: str) -> bool:
    """Make one directory if it is not there; return whether it was made."""
    try:
        disk.mkdir(path)
    except FileExistsError:
        return False
    return True


def is_full(error: OSError) -> bool:
    """Return whether a call was refused for lack of room, and nothing earlier was lost."""
    return error.errno in _NO_SPACE and not isinstance(error, SyncError)


def fits(call: Callable[[*_Arguments], object], *arguments: *_Arguments) -> bool:
    """Make a call; return False if the disk had no room for it. Raises any other OSError."""
    try:
        call(*arguments)
    except OSError as error:
        if not is_full(error):
            raise
        return False
    return True


def disk_error(error: OSError, what: str) -> SheepError:
    """Translate an OSError into NoSpaceError, NoDescriptorsError or DiskError: disjoint classes."""
    if error.errno in _NO_SPACE:
        return NoSpaceError(f"{what}: the drive is full")
    if error.errno in _NO_DESCRIPTORS:
        # Nothing is wrong with the disk, and nothing was written.
        return NoDescriptorsError(
            f"{what}: the daemon is out of file descriptors ({error.strerror})"
        )
    return DiskError(f"{what}: {error.strerror or error}")


def read_error(error: OSError, what: str) -> SheepError:
    """Translate a read error: a bad sector damages only this object, not the disk."""
    if error.errno in _UNREADABLE:
        return CorruptError(f"{what}: {error.strerror or error}", range(BLOCKS_PER_OBJECT))
    return disk_error(error, what)


class DiskHealth:
    """Whether the disk can still be trusted; one failed write fails it permanently (I5).

    An unreadable block is only damage: most disks remap the sector when it is rewritten.

    Attributes:
        cause: the class of the error behind `failed`.
        was_short: the cause of `failed` is a shortage, at a step that cannot be refused. The open
            store is out of use all the same, but the disk may be opened again, as after a crash.
        make_room: frees something that the store can do without; returns whether it did.
    """

    def __init__(self, make_room: Callable[[], bool] = lambda: False) -> None:
        self.failed: DiskError | None = None
        self.cause: type[Exception] | None = None
        self.was_short = False
        self.make_room = make_room
        self.unreadable = 0
        """Failed block reads. Approximate: threads count without a lock."""
        self._syncing = [threading.RLock() for _ in range(_SYNC_LOCKS)]
        self._syncing_all = threading.Lock()
        self._syncs_of_all = 0

    def sync(self, sync: Callable[[_Target], None], target: _Target) -> None:
        """Sync a file or a directory. Blocks. Raises DiskError, which is permanent.

        Syncs of one target are serialised: Linux reports lost data to only one of them.
        """
        with self._syncing[hash(target) % _SYNC_LOCKS]:
            self._sync(sync, target)

    def sync_all(self, syncfs: Callable[[], None]) -> None:
        """Like `sync`, for the whole file system. Callers that have to wait share the next one."""
        begun = self._syncs_of_all
        with self._syncing_all:
            if self._syncs_of_all == begun:
                self._syncs_of_all += 1
                self._sync(syncfs)
            self.check()

    def _sync(self, sync: Callable[..., None], *target: int | str) -> None:
        self.check()
        try:
            sync(*target)
        except OSError as error:
            raise self.fail(error, "flush") from error

    def insist(self, call: Callable[[*_Arguments], object], *arguments: *_Arguments) -> None:
        """Make a repeatable call that a flush or the freeing of space depends on (OSError).

        On a full disk it gets all room that can be made, which may block.
        """
        while not fits(call, *arguments):
            if not self.make_room():
                call(*arguments)  # Another thread may just have made room.
                return

    def check(self) -> None:
        """Raise DiskError once the disk has failed."""
        if self.failed is not None:
            raise DiskError(str(self.failed))

    def fail(self, error: OSError | SheepError, what: str) -> DiskError:
        """Record that writing failed; the data may be gone, so nothing is ever retried."""
        if self.failed is None:
            self.cause = type(error)
            error = error if isinstance(error, OSError) else OSError(str(error))
            self.was_short = isinstance(disk_error(error, what), ShortageError)
            outcome = "unflushed data may be lost" if self.was_short else "the drive is out of use"
            self.failed = DiskError(f"{what}: {error.strerror or error}; {outcome}")
        return DiskError(str(self.failed))

    def refuse(self, error: OSError, what: str) -> SheepError:
        """Return the error for a change that failed: a full disk goes on working (I14)."""
        refused = disk_error(error, what)
        if isinstance(refused, ShortageError) and not isinstance(error, SyncError):
            return refused
        return self.fail(error, what)
