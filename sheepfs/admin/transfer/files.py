"""Files and pipes for import, export and backup; new files appear atomically.

Blocking calls run in threads. A read that may wait forever (a pipe) is abandoned when cancelled.
"""

from __future__ import annotations

import os
import secrets
import stat
import sys
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

import trio

from sheepfs.admin.base.text import printable
from sheepfs.admin.transfer.file_copy import CHUNK, pwrite_all
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.wire import Buffer
from sheepfs.runtime.units import format_size

STREAM = "-"
"""The file name that means standard input or output."""
_SPOOL_RESERVE = 64 << 20


def spool_directory() -> str:
    """Return the directory for large temporary files: $TMPDIR, or /var/tmp, which is on disk."""
    return os.environ.get("TMPDIR") or "/var/tmp"


def absolute(path: str) -> str:
    """Return a path that qemu-img treats as a file: `a:b` alone would name a protocol."""
    return os.path.abspath(path)


@contextmanager
def file_errors(path: str) -> Iterator[None]:
    """Turn an OSError into a one-line SheepError that names the file."""
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as error:
        raise SheepError(f"{printable(str(error.filename or path))}: {error.strerror}") from error


# -- output ---------------------------------------------------------------------------------


async def write_all(fd: int, data: Buffer) -> None:
    """Write to a file or pipe in a thread."""

    def run() -> None:
        view = memoryview(data)
        while view:
            view = view[os.write(fd, view) :]

    await trio.to_thread.run_sync(run, abandon_on_cancel=True)


async def write_at(fd: int, offset: int, data: Buffer) -> None:
    """Write at an offset, in a thread."""

    await trio.to_thread.run_sync(pwrite_all, fd, data, offset)


def check_target(path: str, force: bool) -> None:
    """Refuse a file that exists (without `force`) or can never be replaced by a new one."""
    with file_errors(path), suppress(FileNotFoundError):
        if not stat.S_ISREG(os.stat(path).st_mode):
            raise UsageError(f"{path} is not a regular file")
        if not force:
            raise UsageError(f"{path} exists: --force replaces it")


@asynccontextmanager
async def new_file(path: str) -> AsyncIterator[tuple[int, str]]:
    """Create a file atomically: it appears, durably, only if the block succeeds.

    Yields:
        A descriptor open for reading and writing, and a path by which programs can open it.
    """
    folder, base = os.path.split(absolute(path))
    with file_errors(path):
        temporary = os.path.join(folder, f".{base[:50]}.{secrets.token_hex(8)}.part")
        fd, has_name = _create(folder, temporary)
        own = f"/proc/{os.getpid()}/fd/{fd}"
        try:
            yield fd, temporary if has_name else own
            await publish(fd, temporary, path, has_name)
        except BaseException:
            with suppress(FileNotFoundError):
                os.unlink(temporary)
            raise
        finally:
            os.close(fd)


async def publish(fd: int, temporary: str, path: str, has_name: bool = True) -> None:
    """Make a complete file durable, and move it from its temporary name to `path`."""
    # Disks hold secrets: a new file is private, and a replacement keeps the old file's
    # owner and mode. If this user may not set that owner, it stays private too.
    with suppress(FileNotFoundError, PermissionError):
        old = os.stat(path)
        os.chown(fd, old.st_uid, old.st_gid)
        os.chmod(fd, stat.S_IMODE(old.st_mode))
    await trio.to_thread.run_sync(os.fsync, fd)
    if not has_name:
        # With a directory descriptor Python calls linkat(2), which follows the link.
        os.link(f"/proc/self/fd/{fd}", temporary, src_dir_fd=fd)
    await trio.to_thread.run_sync(_rename_durably, temporary, path, os.path.dirname(temporary))


def _create(folder: str, temporary: str) -> tuple[int, bool]:
    """Create a file without a name, which a kill cannot leave behind; on NFS or FUSE, with one."""
    with suppress(OSError):
        return os.open(folder, os.O_TMPFILE | os.O_RDWR, 0o600), False
    try:
        return os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600), True
    except OSError as error:
        error.filename = folder
        raise


async def write_file(path: str, data: Buffer) -> None:
    """Write a whole file (see `new_file`), or to standard output if `path` is `-`."""
    if path == STREAM:
        await write_all(check_stdout(), data)
        return
    async with new_file(path) as (fd, _):
        await write_all(fd, data)


def _rename_durably(temporary: str, path: str, folder: str) -> None:
    os.replace(temporary, path)
    folder_fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(folder_fd)
    finally:
        os.close(folder_fd)


def check_stdout() -> int:
    """Return standard output's descriptor; refuse to send a disk to a terminal (UsageError)."""
    if sys.stdout.isatty():
        raise UsageError("standard output is a terminal: redirect it to a file or a program")
    sys.stdout.flush()
    return sys.stdout.fileno()


# -- input ----------------------------------------------------------------------------------


@contextmanager
def open_input(path: str) -> Iterator[int]:
    """Open a file to be read; `-` is standard input."""
    if path == STREAM:
        if sys.stdin.isatty():
            raise UsageError("standard input is a terminal: redirect it from a file or a program")
        yield sys.stdin.fileno()
        return
    with file_errors(path):
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            if stat.S_ISDIR(os.fstat(fd).st_mode):
                raise UsageError(f"{path} is a directory")
            yield fd
        finally:
            os.close(fd)


def is_seekable(fd: int) -> bool:
    """Return whether a descriptor is a regular file or a disk: it can be read twice."""
    mode = os.fstat(fd).st_mode
    return stat.S_ISREG(mode) or stat.S_ISBLK(mode)


async def read_at(fd: int, offset: int, length: int) -> bytes:
    """Read at an offset, in a thread; short only at the end of the file."""

    def run() -> bytes:
        parts = []
        at, left = offset, length
        while left and (data := os.pread(fd, left, at)):
            parts.append(data)
            at, left = at + len(data), left - len(data)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    return await trio.to_thread.run_sync(run)


async def read_some(fd: int) -> bytes:
    """Return what a pipe has, without waiting for more; empty at its end."""
    return await trio.to_thread.run_sync(os.read, fd, CHUNK, abandon_on_cancel=True)


async def read_stream(fd: int) -> AsyncGenerator[bytes]:
    """Yield what comes from a pipe in pieces of 4 MiB; the last one may be shorter."""

    def run() -> bytes:
        parts = []
        left = CHUNK
        while left and (data := os.read(fd, left)):
            parts.append(data)
            left -= len(data)
        return b"".join(parts)

    while data := await trio.to_thread.run_sync(run, abandon_on_cancel=True):
        yield data


@contextmanager
def spool_file(folder: str = "") -> Iterator[tuple[int, str]]:
    """Open an anonymous temporary file, which cannot leak; yield its descriptor and directory."""
    folder = folder or spool_directory()
    with file_errors(folder), tempfile.TemporaryFile(dir=folder) as file:
        yield file.fileno(), folder


def check_spool_space(fd: int, folder: str, length: int) -> None:
    """Refuse to add `length` bytes to a spool file if that would fill the disk (SheepError)."""
    status = os.fstatvfs(fd)
    free = status.f_bavail * status.f_frsize
    if free < length + _SPOOL_RESERVE:
        raise SheepError(
            f"{folder} has only {format_size(free)} free, too little for a temporary copy:"
            " set TMPDIR to a directory with more space, or give an unpacked file"
        )


async def spool(fd: int, folder: str, data: bytes) -> None:
    """Append to the spool file, unless that would fill the disk (SheepError)."""
    check_spool_space(fd, folder, len(data))
    await write_all(fd, data)
