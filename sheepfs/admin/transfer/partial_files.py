"""Files that outlive an interrupted restore, so that the next attempt can resume.

Always holds:
- The file gets its name only when it is complete and durable. Until then it is private.
- Its checkpoint is in a last block, behind the image, so the two cannot be parted.
- Only one with a checkpoint is kept after a failure.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import socket
import stat
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

import trio

from sheepfs.admin.transfer import digests, files
from sheepfs.admin.transfer.access import chunks, without_zeros
from sheepfs.admin.transfer.file_copy import data_ranges, pwrite_all
from sheepfs.core.errors import HeldElsewhereError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.names import MAX_NAME_BYTES, size_of
from sheepfs.runtime.feedback import progress

SUFFIX = ".sheepfs-partial"


class PartialFile:
    """An open temporary file.

    Attributes:
        checkpoint: the last one that was stored; any text if the file was changed.
    """

    def __init__(self, fd: int, path: str) -> None:
        self.place = f"{socket.gethostname()}:{path}"
        self.size = max(os.fstat(fd).st_size - BLOCK_SIZE, 0)
        self.checkpoint = os.pread(fd, BLOCK_SIZE, self.size).decode(errors="replace").strip("\0")
        self._fd = fd
        self._path = path

    async def resize(self, size: int, kept: int) -> None:
        """Set the size, and have zeros from the offset `kept` on."""

        def run() -> None:
            os.ftruncate(self._fd, min(kept, self.size))
            self.size = size
            self._store(self.checkpoint if kept else "")

        await trio.to_thread.run_sync(run)

    async def write(self, offset: int, data: bytes) -> None:
        """Write."""
        await files.write_at(self._fd, offset, data)

    async def punch(self, offset: int, length: int) -> None:
        """Make a range zeros. Not every file system can make holes, but those that exist stay."""
        for start, end in self._stored(offset, offset + length):
            for at, part in without_zeros(start, await files.read_at(self._fd, start, end - start)):
                await self.write(at, bytes(len(part)))

    async def save(self, checkpoint: str) -> None:
        """Make earlier writes durable, then store a checkpoint; the next sync covers that."""

        def run() -> None:
            os.fdatasync(self._fd)
            # Reused pages are cheaper than fresh ones, and the host keeps its cache.
            os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_DONTNEED)
            self._store(checkpoint)

        await trio.to_thread.run_sync(run)

    async def scan(self) -> dict[int, int]:
        """Return the digest of each page, by reading the file."""
        hasher = digests.Hasher()
        with progress(f"checking {self._path}", None) as moved:
            for start, end in self._stored(0, self.size):
                start, end = start - start % BLOCK_SIZE, min(end + -end % BLOCK_SIZE, self.size)
                hasher.add(start, await files.read_at(self._fd, start, end - start))
                moved(end - start)
        return hasher.finish()

    def _stored(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        for found in data_ranges(self._fd, min(end, self.size), start):
            yield from chunks(*found)

    def _store(self, checkpoint: str) -> None:
        block = checkpoint.encode().ljust(BLOCK_SIZE, b"\0")
        pwrite_all(self._fd, block, self.size + -self.size % BLOCK_SIZE)
        self.checkpoint = checkpoint


@asynccontextmanager
async def building(path: str, force: bool) -> AsyncIterator[PartialFile]:
    """Yield the temporary file for a path, which it gets if the block succeeds."""
    files.check_target(path, force)
    folder, base = os.path.split(files.absolute(path))
    if base != os.path.basename(path):
        raise UsageError(f"{path!r} is not the name of a file")
    if size_of(base + SUFFIX) > MAX_NAME_BYTES:
        base = f"{base[:20]}-{hashlib.sha256(os.fsencode(base)).hexdigest()[:16]}"
    temporary = os.path.join(folder, base + SUFFIX)
    with files.file_errors(path):
        fd = os.open(temporary, os.O_CREAT | os.O_RDWR | os.O_NOFOLLOW, 0o600)
        try:
            _claim(fd, temporary)
            partial = PartialFile(fd, temporary)
            try:
                yield partial
                files.check_target(path, force)  # Days may have passed.
            except BaseException as error:
                if partial.checkpoint:
                    error.add_note(f"repeat the restore to resume it, or delete {temporary}")
                else:
                    with suppress(OSError):
                        os.unlink(temporary)
                raise
            with trio.CancelScope(shield=True):
                os.ftruncate(fd, partial.size)
                await files.publish(fd, temporary, path)
        finally:
            os.close(fd)


def _claim(fd: int, path: str) -> None:
    """Refuse a file that another restore has, or that another user has put there to read it."""
    found, owner = os.fstat(fd), os.geteuid()
    if found.st_uid != owner:
        # NFS and CIFS may give our files to somebody else.
        with tempfile.TemporaryFile(dir=os.path.dirname(path)) as probe:
            owner = os.fstat(probe.fileno()).st_uid
    if not stat.S_ISREG(found.st_mode) or found.st_nlink > 1 or found.st_uid != owner:
        raise UsageError(f"{path} is not from a restore by this user: delete it")
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise HeldElsewhereError(f"another restore is writing {path}") from None
    except OSError:
        return  # The file system has no locks.
    if not os.path.samestat(found, os.stat(path)):
        raise HeldElsewhereError(f"another restore has just finished {path}")
