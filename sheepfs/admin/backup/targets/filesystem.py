"""The FUSE operations of a mounted target. The kernel itself refuses all changes.

Always holds:
- What cannot be read is an error for that one request, and a note says why.
- A point is pinned while its file is open, if the target can be written.
- A VM's state disk has its secrets, so it belongs to the user who mounts, whoever owns the rest.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from typing import cast

import pyfuse3
import trio
from pyfuse3 import EntryAttributes, FUSEError, RequestContext

from sheepfs.admin.backup.targets import pins
from sheepfs.admin.backup.targets.point_tree import File, Folder, PointTree
from sheepfs.admin.backup.targets.random_access import PointReader
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.core.errors import SheepError, VdiNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.mount.protocol import Seek
from sheepfs.runtime.feedback import note

_UNPIN_S = 5.0
"""How long the end of the mount waits for the target. A pin that stays expires by its age."""
_PREFERRED_READ_BYTES = 128 << 10


@dataclass(slots=True)
class _OpenFile:
    name: str
    reader: PointReader
    closed: trio.Event
    hole: range = range(0)
    """The bytes that the last SEEK_DATA has skipped."""


class PointFiles(pyfuse3.Operations):
    """Shows a tree of points, which only their owner and root can read.

    Args:
        pinning: runs the tasks that hold the pins.
        owner: the ids of the user and the group.
    """

    supports_dot_lookup = False

    def __init__(
        self, repository: Repository, tree: PointTree, pinning: trio.Nursery, owner: tuple[int, int]
    ) -> None:
        self._repository = repository
        self._tree = tree
        self._pinning = pinning
        self._owner = owner
        self._mounted_ns = time.time_ns()
        self._entries: dict[int, Folder | File] = {pyfuse3.ROOT_INODE: tree.root}
        self._inodes: dict[Folder | File, int] = {tree.root: pyfuse3.ROOT_INODE}
        self._open: dict[int, _OpenFile] = {}
        self._handles = count(1)

    def open_files(self) -> list[str]:
        """Return the names of the files that programs have open."""
        return sorted({file.name for file in self._open.values()})

    def close(self) -> None:
        """Let the tasks in `pinning` remove the remaining pins, and end."""
        for file in self._open.values():
            file.closed.set()
        self._pinning.cancel_scope.deadline = trio.current_time() + _UNPIN_S

    def _attributes(self, entry: Folder | File) -> EntryAttributes:
        found = EntryAttributes()
        found.st_ino = self._inodes.setdefault(entry, pyfuse3.ROOT_INODE + len(self._inodes))
        self._entries[found.st_ino] = entry
        found.st_uid, found.st_gid = self._owner
        found.st_blksize = _PREFERRED_READ_BYTES
        if isinstance(entry, Folder):
            found.st_mode = stat.S_IFDIR | 0o500
            found.st_mtime_ns = self._mounted_ns
        else:
            found.st_mode = stat.S_IFREG | 0o400
            found.st_mtime_ns = int(entry.created * 1e9)
            found.st_size = entry.size_bytes
            found.st_blocks = -(-entry.allocated_bytes // 512)
            if entry.is_secret:
                found.st_uid, found.st_gid = os.getuid(), os.getgid()
        found.st_atime_ns = found.st_ctime_ns = found.st_mtime_ns
        return found

    async def getattr(self, inode: int, ctx: RequestContext) -> EntryAttributes:
        return self._attributes(self._entries[inode])

    async def lookup(self, parent_inode: int, name: bytes, ctx: RequestContext) -> EntryAttributes:
        folder, text = cast(Folder, self._entries[parent_inode]), os.fsdecode(name)
        with _as_errno(text):
            entry = await self._tree.find(folder, text)
        if entry is None:
            raise FUSEError(errno.ENOENT)
        return self._attributes(entry)

    async def opendir(self, inode: int, ctx: RequestContext) -> int:
        return inode

    async def readdir(self, fh: int, start_id: int, token: pyfuse3.ReaddirToken) -> None:
        folder, position = cast(Folder, self._entries[fh]), start_id
        while position < folder.count():
            with _as_errno(folder.name):
                entries = await self._tree.entries(folder, position)
            for entry in entries:
                position += 1
                if entry is None:
                    continue
                name = os.fsencode(entry.name)
                if not pyfuse3.readdir_reply(token, name, self._attributes(entry), position):
                    return

    async def releasedir(self, fh: int) -> None:
        """Do nothing: an open folder has no state."""

    async def open(self, inode: int, flags: int, ctx: RequestContext) -> pyfuse3.FileInfo:
        file = cast(File, self._entries[inode])
        with _as_errno(file.name):
            reader = await self._tree.open(file)
        handle, closed = next(self._handles), trio.Event()
        self._open[handle] = _OpenFile(file.name, reader, closed)
        # In the background: a full target may take a minute to refuse the pin, and can be read.
        self._pinning.start_soon(self._pin_until, file.point_id, closed)
        return pyfuse3.FileInfo(fh=handle, keep_cache=True)

    async def _pin_until(self, point_id: str, closed: trio.Event) -> None:
        async with pins.pinned(self._repository, [point_id]):
            await closed.wait()

    async def read_range(self, fh: int, offset: int, length: int) -> memoryview:
        """Answer READ for the tap. Raises OSError."""
        file = self._open[fh]
        try:
            return await file.reader.read(offset, length)
        except SheepError as error:
            raise OSError(_report(file.name, error), str(error)) from None

    async def seek(self, fh: int, offset: int, whence: int) -> int | None:
        """Answer LSEEK for the tap."""
        file = self._open[fh]
        if whence == Seek.HOLE:
            return await file.reader.seek_hole(offset)
        found = await file.reader.seek_data(offset)
        file.hole = range(offset, file.reader.point.size if found is None else found)
        return found

    def seek_nowait(self, fh: int, offset: int, whence: int) -> int | None:
        """Answer another SEEK_DATA in the same hole, or raise trio.WouldBlock.

        When QEMU copies a disk, it asks again for every 16 MiB of a hole.
        """
        file = self._open[fh]
        if whence != Seek.DATA or offset not in file.hole:
            raise trio.WouldBlock
        return file.hole.stop if file.hole.stop < file.reader.point.size else None

    async def release(self, fh: int) -> None:
        self._open.pop(fh).closed.set()

    async def statfs(self, ctx: RequestContext) -> pyfuse3.StatvfsData:
        found = pyfuse3.StatvfsData()
        found.f_bsize = found.f_frsize = BLOCK_SIZE
        found.f_namemax = 255
        return found


@contextmanager
def _as_errno(name: str) -> Iterator[None]:
    """Fail pyfuse3's request for an error in the block."""
    try:
        yield
    except SheepError as error:
        raise FUSEError(_report(name, error)) from None


def _report(name: str, error: SheepError) -> int:
    """Return the errno for an error. Its program gets only that number, so note the reason."""
    advice = ""
    if isinstance(error, DamagedError):
        advice = ". The point is pruned or damaged: run sheepctl backup verify"
    note(f"cannot read {name}: {error}{advice}")
    return errno.ENOENT if isinstance(error, VdiNotFoundError) else errno.EIO
