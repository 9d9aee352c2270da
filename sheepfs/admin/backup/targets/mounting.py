"""Mounting a target, so that its points are read-only files. It needs no cluster.

Always holds:
- The mount hides no file, and is neither in the VMs' mount nor taken for it.
- However it ends, except by a kill, it is unmounted. The next one clears up after a kill.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import os
import select
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pyfuse3
import trio

from sheepfs.admin.backup.targets import catalogue
from sheepfs.admin.backup.targets.fetch_cache import FetchCache
from sheepfs.admin.backup.targets.filesystem import PointFiles
from sheepfs.admin.backup.targets.point_tree import PointTree
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.tap import LIBFUSE_TASKS, Tap
from sheepfs.admin.transfer.files import file_errors
from sheepfs.core.errors import UsageError
from sheepfs.mount import mountpoint
from sheepfs.runtime import mountinfo
from sheepfs.runtime.tasks import plain_errors

SOURCE = "sheepfs-backup"
"""First column of `mount`. Other commands find the VMs' mounts by the source `sheepfs`."""
_READ_AHEAD_KIB = 1024
_SOCKET_BYTES = 1 << 20
"""Capped by net.core.wmem_max, whose usual value of 200 KiB is enough."""


class Mounted(NamedTuple):
    """A target that is being served."""

    points: int
    open_files: Callable[[], list[str]]
    """Returns the names of the files that programs have open."""


@asynccontextmanager
async def mounted(
    repository: Repository,
    directory: str,
    *,
    cache_bytes: int,
    timeout_s: float,
    owner: tuple[int, int] | None = None,
) -> AsyncIterator[Mounted]:
    """Serve a target's points during the block. A process can mount only one target.

    The block is cancelled when somebody unmounts the directory.

    Args:
        timeout_s: how long a reader waits for a request to the target.
        owner: the ids of the files' user and group, if they are not this process's.

    Raises:
        UsageError: the directory is not suitable.
        MountError: the kernel has refused.
    """
    path = _checked(directory, repository.store.url)
    listing = await repository.listing()
    disks = await catalogue.disk_names(repository, listing)
    with plain_errors():
        async with trio.open_nursery() as pinning:
            async with trio.open_nursery() as fetching:
                cache = FetchCache(fetching, cache_bytes, timeout_s)
                tree = PointTree(repository, cache, listing.finished, disks)
                files = PointFiles(repository, tree, pinning, owner or (os.getuid(), os.getgid()))
                with _attached(path) as device, _libfuse(files) as libfuse:
                    async with _serving(Tap(device, libfuse, files)):
                        _enlarge_reads(path)
                        yield Mounted(len(disks), files.open_files)
                fetching.cancel_scope.cancel()
            files.close()


def _checked(directory: str, target_url: str) -> Path:
    """Return the real path of a directory that can be mounted on."""
    path = Path(mountpoint.resolve(directory))
    around = mountinfo.holding(path)
    if around and mountpoint.is_sheepfs(around):
        raise UsageError(f"{path} is in the VMs' mount: choose a directory outside {around.path}")
    if os.path.isabs(target_url) and path.is_relative_to(os.path.realpath(target_url)):
        raise UsageError(f"{path} is in the target: choose a directory outside {target_url}")
    mountpoint.check(str(path))
    if mountinfo.at(path):
        raise UsageError(f"{path} already has a mount: unmount it, or choose another directory")
    with file_errors(str(path)):
        if os.listdir(path):
            raise UsageError(f"{path} is not empty, and a mount would hide its files")
    return path


@contextmanager
def _attached(path: Path) -> Iterator[int]:
    """Mount, and yield the descriptor of /dev/fuse."""
    try:
        device = mountpoint.mount(
            str(path), allow_other=False, read_only=True, subtype=SOURCE, source=SOURCE
        )
    except mountpoint.MountError as error:
        raise mountpoint.MountError(
            f"{error}. Mounting needs /dev/fuse, and either root, or the package fuse3 and"
            " a directory of your own"
        ) from None
    ours = mountinfo.at(path)
    try:
        yield device
    finally:
        # After an umount, the path may have another mount by now, even with the same number.
        is_mounted = _is_connected(device) and mountinfo.at(path) == ours
        # Close first: nothing answers any more, so unmounting must not wait for a request.
        os.close(device)
        if is_mounted:
            mountpoint.unmount(str(path))


def _is_connected(device: int) -> bool:
    """Return whether the kernel still has the file system of a descriptor of /dev/fuse."""
    errors = select.poll()
    errors.register(device, select.POLLERR)
    return not errors.poll(0)


@contextmanager
def _libfuse(files: PointFiles) -> Iterator[socket.socket]:
    """Start libfuse on one end of a socket pair, and yield the other end."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours:
        ours.setblocking(False)
        theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BYTES)
        pyfuse3.init(files, f"/dev/fd/{theirs.detach()}", set())
        try:
            yield ours
        finally:
            pyfuse3.close(unmount=False)


def _enlarge_reads(path: Path) -> None:
    """Have the kernel ask for more than 128 KiB at a time in a sequential read. Needs root."""
    if mount := mountinfo.at(path):
        device = f"{os.major(mount.device)}:{os.minor(mount.device)}"
        with suppress(OSError):
            Path("/sys/class/bdi", device, "read_ahead_kb").write_text(str(_READ_AHEAD_KIB))


@asynccontextmanager
async def _serving(tap: Tap) -> AsyncIterator[None]:
    """Answer the kernel until the block ends, or cancel the block when the mount is gone."""

    async def serve() -> None:
        await tap.serve()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        nursery.start_soon(partial(pyfuse3.main, max_tasks=LIBFUSE_TASKS))
        await tap.started.wait()
        yield
        nursery.cancel_scope.cancel()
