"""Mounting a target, so that its points are read-only files. It needs no cluster.

Always holds:
- The mount hides no file, and is neither in the VMs' mount nor taken for it.
- However it ends, except by a kill, it is unmounted. The next one clears up after a kill.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pyfuse3
import trio

from sheepfs import mountinfo
from sheepfs.api.backups import catalogue
from sheepfs.api.backups.fetch_cache import FetchCache
from sheepfs.api.backups.filesystem import PointFiles
from sheepfs.api.backups.point_tree import PointTree
from sheepfs.api.backups.repository import Repository
from sheepfs.api.transfer.files import file_errors
from sheepfs.core.errors import UsageError
from sheepfs.mount import mountpoint
from sheepfs.tasks import plain_errors

SOURCE = "sheepfs-backup"
"""First column of `mount`. Other commands find the VMs' mounts by the source `sheepfs`."""
_READ_AHEAD_KIB = 1024
_IDLE_TASKS = 8
"""Of pyfuse3. With its default of one, it starts and ends a task for almost every read."""


@asynccontextmanager
async def mounted(
    repository: Repository,
    directory: str,
    *,
    cache_bytes: int,
    timeout_s: float,
    owner: tuple[int, int] | None = None,
) -> AsyncIterator[int]:
    """Serve a target's points during the block, and yield their number. One for each process.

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
                with _attached(files, path, allow_other=owner is not None):
                    async with _serving():
                        await files.started.wait()
                        _enlarge_reads(path)
                        yield len(disks)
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
def _attached(files: PointFiles, path: Path, allow_other: bool) -> Iterator[None]:
    options = {"ro", "default_permissions", f"fsname={SOURCE}", f"subtype={SOURCE}"}
    if allow_other:
        options.add("allow_other")
    try:
        pyfuse3.init(files, str(path), options)
    except RuntimeError:  # libfuse has printed the reason.
        raise mountpoint.MountError(
            f"cannot mount {path}: that needs /dev/fuse, and either root, or the package fuse3 and"
            " a directory of your own"
        ) from None
    ours = mountinfo.at(path)
    try:
        yield
    finally:
        # After `umount --lazy`, the path may have another mount by now.
        pyfuse3.close(unmount=mountinfo.at(path) == ours)


def _enlarge_reads(path: Path) -> None:
    """Have the kernel ask for more than 128 KiB at a time in a sequential read. Needs root."""
    if mount := mountinfo.at(path):
        device = f"{os.major(mount.device)}:{os.minor(mount.device)}"
        with suppress(OSError):
            Path("/sys/class/bdi", device, "read_ahead_kb").write_text(str(_READ_AHEAD_KIB))


@asynccontextmanager
async def _serving() -> AsyncIterator[None]:
    """Answer the kernel until the block ends, or cancel the block when the mount is gone."""

    async def serve() -> None:
        await pyfuse3.main(min_tasks=_IDLE_TASKS)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        yield
        nursery.cancel_scope.cancel()
