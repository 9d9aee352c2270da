"""The mount's folders, as pyfuse3 wants them: names, attributes, open, create, rename, delete.

Always holds:
- An inode number is the id of a VDI, snapshot, folder or link, so nothing has to be remembered
  between requests. The backend knows names with their folders: `_path` makes them.
  Ids are never reused, so a file handle (open_by_handle_at(2)) is valid for as long as its file.
- A file that programs have open lives on without its name, here and on other hosts, whether it was
  deleted or replaced; then it is in the trash. So the disk of a running virtual machine that was
  deleted by mistake can be brought back.
- Snapshots are files too (`vm1@daily.raw`), read-only, and cached by the kernel for ever.
- Extended attributes are those of `user.*`, kept in etcd, and `FAMILY` and `SNAPSHOT`.
- What an open VDI shows comes from its volume; etcd learns sizes only now and then.
"""

from __future__ import annotations

import errno
import itertools
import logging
import os
import stat
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import wraps
from typing import Any, ParamSpec, TypeVar

import pyfuse3
import trio

from sheepfs.core.backend import Attributes, Namespace
from sheepfs.core.errors import (
    SheepError,
    UnreachableError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.core.geometry import MAX_VDI_SIZE, OBJECT_SIZE
from sheepfs.core.names import MAX_ATTRIBUTES_BYTES, MAX_NAME_BYTES, folder_of
from sheepfs.metadata import audit_events
from sheepfs.monitoring import logs
from sheepfs.mount.handles import Handle, Handles, code_of
from sheepfs.mount.protocol import STATFS_BLOCK as STATFS_BLOCK
from sheepfs.mount.redirects import Redirects

log = logging.getLogger(__name__)

TIMEOUT_S = 1.0
"""How long the kernel caches names and attributes: another host may change them."""
ROOT_PATIENCE_S = 1.0
"""How long `stat` of the mount point waits for etcd, before it shows the last known attributes."""
FAMILY = b"sheepfs.family"
"""Extended attribute that is not listed: the number of the family of a VDI or snapshot, decimal.

Copying between files of one family shares data; so a program that has copied the start of a file
into an empty one sees here whether it is sharing (sheep-cp --reflink=always).
"""
SNAPSHOT = b"sheepfs.snapshot"
"""Extended attribute that can only be set: its value is the tag of a snapshot to take now.

For Proxmox VE, which stops a VM until its snapshots are taken: sheepctl needs long to start.
"""
_USER = b"user."
STAT_BLOCK = 512
_ANY, CREATE_MASK = 0o666, 0o600
"""A new file requested with the first mode gets the second: most programs ask for it by default,
and a VM's disk is not for all users of the host. A stricter request (tar -p) is honoured."""

_ID_BITS = 32
"""Width of an inode number."""
_LOW = (1 << 31) - 1

P = ParamSpec("P")
T = TypeVar("T")


def _replies(
    method: Callable[P, Coroutine[Any, Any, T]],
) -> Callable[P, Coroutine[Any, Any, T]]:
    """Turn every error of a handler into the errno that the program sees."""

    @wraps(method)
    async def handler(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            with _interruptible(args):
                return await method(*args, **kwargs)
        except pyfuse3.FUSEError:
            raise
        except UsageError as error:
            raise pyfuse3.FUSEError(error.errno) from error
        except OSError as error:
            raise pyfuse3.FUSEError(error.errno or errno.EIO) from error
        except Exception as error:
            raise pyfuse3.FUSEError(code_of(error, method.__name__)) from error

    return handler


def _by_inode(
    method: Callable[P, Coroutine[Any, Any, T]],
) -> Callable[P, Coroutine[Any, Any, T]]:
    """Answer as `_replies` does, and ESTALE where a VDI is gone.

    Only ESTALE makes the kernel look the name up again, which another host may have reused.
    """

    @wraps(method)
    async def handler(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return await method(*args, **kwargs)
        except VdiNotFoundError as error:
            _note_stale(args)
            raise _refuse(errno.ESTALE) from error

    return _replies(handler)


def _interruptible(arguments: Sequence[object]) -> AbstractContextManager[None]:
    """Return the context manager for a handler's work, given its arguments."""
    directory, ctx = arguments[0], arguments[-1]
    if isinstance(directory, Directory) and isinstance(ctx, pyfuse3.RequestContext):
        return directory.handles.interrupts.ending(ctx.pid)
    return nullcontext()


def _note_stale(arguments: Sequence[object]) -> None:
    directory, ctx = arguments[0], arguments[-1]
    if isinstance(directory, Directory) and isinstance(ctx, pyfuse3.RequestContext):
        directory.note_stale(ctx)


def _refuse(code: int) -> pyfuse3.FUSEError:
    return pyfuse3.FUSEError(code)


def _audit(change: audit_events.Change, ctx: pyfuse3.RequestContext) -> None:
    # Looking up a user's name may wait for the network, and all disks with it.
    user = f"uid {ctx.uid}" if ctx.uid else "root"
    extra = logs.fields(event=change.event, **change.details(user))
    log.info("%s %s", user, change.text, extra=extra)


def _text(raw: bytes) -> str:
    return raw.decode(errors="surrogateescape")


def _raw(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _user_attribute(name: bytes) -> str:
    """Return the name without `user.`; other kinds of attribute are not supported."""
    if not name.startswith(_USER):
        raise _refuse(errno.EOPNOTSUPP)
    return _text(name.removeprefix(_USER))


def _name(raw: bytes) -> str:
    if len(raw) > MAX_NAME_BYTES:
        raise _refuse(errno.ENAMETOOLONG)
    return os.fsdecode(raw)


def _kind(attributes: Attributes) -> int:
    if attributes.is_folder:
        return stat.S_IFDIR
    return stat.S_IFLNK if attributes.target else stat.S_IFREG


class Directory(pyfuse3.Operations):
    """Handlers of everything that `sheepfs.mount.file_requests` does not answer.

    Args:
        redirects: of a mount that has workers.
        is_worker: this mount is the worker of another.
    """

    supports_dot_lookup = True

    def __init__(
        self,
        namespace: Namespace,
        handles: Handles,
        create_mask: int = CREATE_MASK,
        hide_snapshots: bool = False,
        redirects: Redirects | None = None,
        is_worker: bool = False,
    ) -> None:
        super().__init__()
        self._redirects = redirects
        self._is_worker = is_worker
        self._create_mask = create_mask
        self._hide_snapshots = hide_snapshots
        self._root: Attributes | None = None
        """The attributes of the mount point, as last shown."""
        self._namespace = namespace
        self.handles = handles
        self._uid = os.getuid()
        self._gid = os.getgid()
        self._listings: dict[int, Sequence[Attributes]] = {}
        self._listing_numbers = itertools.count(time.monotonic_ns() & _LOW)

    # -- attributes -----------------------------------------------------------------------------

    def _entry(self, attributes: Attributes) -> pyfuse3.EntryAttributes:
        node = self.handles.nodes.get(attributes.id)
        if node is not None:
            attributes = node.volume.attributes()
        entry = pyfuse3.EntryAttributes()
        entry.st_ino = attributes.id
        entry.st_mode = _kind(attributes) | stat.S_IMODE(attributes.mode)
        entry.st_uid = attributes.uid
        entry.st_gid = attributes.gid
        entry.st_size = attributes.size
        entry.st_blksize = OBJECT_SIZE
        # ls, du and cp treat a file as sparse if its size exceeds its blocks.
        entry.st_blocks = -(-attributes.allocated // STAT_BLOCK)
        entry.st_mtime_ns = entry.st_atime_ns = int(attributes.modified * 1e9)
        entry.st_ctime_ns = int(max(attributes.changed, attributes.modified) * 1e9)
        entry.entry_timeout = entry.attr_timeout = TIMEOUT_S
        # Another host may write at any moment, and tar would not read a file without blocks.
        is_all_hole = attributes.size and not attributes.allocated and attributes.family
        if is_all_hole or self._follows_other_hosts(attributes.id):
            entry.attr_timeout = 0
        if attributes.id == pyfuse3.ROOT_INODE:
            self._root = attributes
            if not attributes.changed:
                entry.st_uid, entry.st_gid = self._uid, self._gid
        return entry

    def _follows_other_hosts(self, inode: int) -> bool:
        """Return whether a file must show another host's size at once: a migration's target."""
        node = self.handles.nodes.get(inode)
        return node is not None and bool(node.writable) and not node.attached

    async def _path(self, parent_inode: int, name: bytes) -> str:
        """Return a name with its folders."""
        last = _name(name)
        if parent_inode == pyfuse3.ROOT_INODE:
            return last
        return f"{(await self._namespace.get(parent_inode)).name}/{last}"

    async def _maker(
        self, parent_inode: int, mode: int, ctx: pyfuse3.RequestContext
    ) -> tuple[int, int, int]:
        """Return (mode, owner, group) of what is made; a folder with S_ISGID gives its group."""
        parent = await self._namespace.get(parent_inode)
        if not stat.S_ISDIR(mode) and stat.S_IMODE(mode) == _ANY & ~ctx.umask:
            mode &= self._create_mask
        if not parent.mode & stat.S_ISGID:
            return stat.S_IMODE(mode), ctx.uid, ctx.gid
        if stat.S_ISDIR(mode):
            mode |= stat.S_ISGID
        return stat.S_IMODE(mode), ctx.uid, parent.gid

    @_replies
    async def lookup(
        self, parent_inode: int, name: bytes, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        """Attributes by name. The kernel asks for `.` and `..` to find the file of a handle."""
        if name == b".":
            return self._entry(await self._attributes(parent_inode))
        if name == b"..":
            folder = folder_of((await self._attributes(parent_inode)).name)
            if not folder:
                return self._entry(await self._root_attributes())
            return self._entry(await self._namespace.lookup(folder))
        if self._is_worker:
            # The front may have given this name to another disk a moment ago.
            self._namespace.names_changed()
        try:
            path = await self._path(parent_inode, name)
            found = await self._namespace.lookup(path)
        except BaseException:
            if self._redirects:
                self._redirects.forget(self._thread(ctx))
            raise
        # Not `found.name`: an open disk may still show the name that it had before a rename.
        if self._redirects and (
            link := self._redirects.link(self._thread(ctx), found.id, path, ctx.uid)
        ):
            return link
        return self._entry(found)

    @_by_inode
    async def getattr(self, inode: int, ctx: pyfuse3.RequestContext) -> pyfuse3.EntryAttributes:
        """Attributes by inode."""
        if inode == pyfuse3.ROOT_INODE:
            return self._entry(await self._root_attributes())
        if self._follows_other_hosts(inode):
            await self.handles.sharing.revalidate(inode)
        return self._entry(await self._attributes(inode))

    async def remember_root(self) -> None:
        """Read the attributes of the mount point, in case etcd is away when they are needed."""
        with suppress(SheepError):
            found = await self._namespace.get(pyfuse3.ROOT_INODE)
            self._root = self._root or found

    async def _root_attributes(self) -> Attributes:
        """Answer without etcd too: `df` and monitoring agents call `stat` on every mount point."""
        if self._root is None:
            return await self._namespace.get(pyfuse3.ROOT_INODE)
        with trio.move_on_after(ROOT_PATIENCE_S), suppress(UnreachableError):
            return await self._namespace.get(pyfuse3.ROOT_INODE)
        return self._root

    async def _attributes(self, inode: int) -> Attributes:
        node = self.handles.nodes.get(inode)
        if node is None:
            return await self._namespace.get(inode)
        with suppress(VdiNotFoundError):
            await self._namespace.get(inode)  # Tells the volume what another host has changed.
        return node.volume.attributes()

    @_by_inode
    async def setattr(
        self,
        inode: int,
        attr: pyfuse3.EntryAttributes,
        fields: pyfuse3.SetattrFields,
        fh: int | None,
        ctx: pyfuse3.RequestContext,
    ) -> pyfuse3.EntryAttributes:
        """Truncate or grow, chmod, chown, touch."""
        if fields.update_size:
            await self._resize(inode, attr.st_size, fh, ctx)
        changes = (
            stat.S_IMODE(attr.st_mode) if fields.update_mode else None,
            attr.st_uid if fields.update_uid else None,
            attr.st_gid if fields.update_gid else None,
            attr.st_mtime_ns / 1e9 if fields.update_mtime else None,
        )
        if inode == pyfuse3.ROOT_INODE:
            # Whoever mounts it owns it until that is changed. From then on it is kept.
            now = self._entry(await self._attributes(inode))
            mode, uid, gid, modified = changes
            changes = (
                mode,
                now.st_uid if uid is None else uid,
                now.st_gid if gid is None else gid,
                modified,
            )
        if any(change is not None for change in changes):
            changed = await self._namespace.set_attributes(inode, *changes, by_root=ctx.uid == 0)
            return self._entry(changed)
        return await self.getattr(inode, ctx)

    async def _resize(
        self, inode: int, size: int, fh: int | None, ctx: pyfuse3.RequestContext
    ) -> None:
        if size > MAX_VDI_SIZE:
            raise _refuse(errno.EFBIG)
        if fh is not None:
            await self._resize_open(self.handles.get(fh), size, ctx, asks=True)
            return
        await self._redirect(inode, os.O_RDWR, ctx)
        await self._resize_closed(inode, size, ctx)

    async def _resize_closed(self, inode: int, size: int, ctx: pyfuse3.RequestContext) -> None:
        handle = await self.handles.open(inode, os.O_RDWR)
        try:
            await self._resize_open(handle, size, ctx)
        finally:
            # Closed by a task of its own: this one may have been interrupted.
            self.handles.release(handle.fh)
        await self.handles.wait_closed(inode)

    async def _resize_open(
        self, handle: Handle, size: int, ctx: pyfuse3.RequestContext, *, asks: bool = False
    ) -> None:
        """`asks`: for a hand-over. `cp` or `>` onto the disk of an idle VM must not get one."""
        async with self.handles.changing(handle, asks=asks, is_durable=True) as volume:
            old = volume.attributes()
            await volume.resize(size)
        if old.size not in (0, size):  # Every new file begins empty.
            _audit(audit_events.resized(old.name, old.id, old.size, size), ctx)

    # -- extended attributes --------------------------------------------------------------------

    @_by_inode
    async def getxattr(self, inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> bytes:
        """Value of a `user.*` attribute, or the family.

        The kernel would stop asking for `security.capability` if this was ENOSYS, but then for
        `user.*` too. It asks before each copy and change of owner, not for writes (6.18), since
        VDIs are opened with FOPEN_DIRECT_IO.
        """
        if name == FAMILY:
            family = (await self._attributes(inode)).family
            if family:
                return b"%d" % family
            raise _refuse(pyfuse3.ENOATTR)
        wanted = _user_attribute(name)
        value = (await self._namespace.get_user_attributes(inode)).get(wanted)
        if value is None:
            raise _refuse(pyfuse3.ENOATTR)
        return _raw(value)

    @_by_inode
    async def listxattr(self, inode: int, ctx: pyfuse3.RequestContext) -> Sequence[bytes]:
        """Names of all `user.*` attributes."""
        return [_USER + _raw(name) for name in await self._namespace.get_user_attributes(inode)]

    @_by_inode
    async def setxattr(
        self, inode: int, name: bytes, value: bytes, ctx: pyfuse3.RequestContext
    ) -> None:
        """Set a `user.*` attribute; pyfuse3 has checked whether it may or must exist."""
        if name == SNAPSHOT:
            return await self._take_snapshot(inode, _text(value), ctx)
        changed = _user_attribute(name)
        if len(value) > MAX_ATTRIBUTES_BYTES:
            raise _refuse(errno.E2BIG)
        others = await self._namespace.get_user_attributes(inode)
        others.pop(changed, None)
        used = sum(len(_raw(part)) for pair in others.items() for part in pair)
        if used + len(_raw(changed)) + len(value) > MAX_ATTRIBUTES_BYTES:
            raise _refuse(errno.ENOSPC)
        await self._namespace.set_user_attribute(inode, changed, _text(value))

    async def _take_snapshot(self, inode: int, tag: str, ctx: pyfuse3.RequestContext) -> None:
        # Snapshots keep space in use, so a QEMU that may write to a disk must not take them.
        if ctx.uid not in (0, self._uid):
            raise _refuse(errno.EPERM)
        await self._namespace.snapshot(inode, tag)

    @_by_inode
    async def removexattr(self, inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> None:
        """Remove a `user.*` attribute."""
        removed = _user_attribute(name)
        if removed not in await self._namespace.get_user_attributes(inode):
            raise _refuse(pyfuse3.ENOATTR)
        await self._namespace.set_user_attribute(inode, removed, None)

    # -- open and create ------------------------------------------------------------------------

    def _thread(self, ctx: pyfuse3.RequestContext) -> int:
        return self.handles.interrupts.thread_of(ctx.pid)

    def note_stale(self, ctx: pyfuse3.RequestContext) -> None:
        """A request gets ESTALE, because its disk is gone."""
        if self._redirects:
            self._redirects.note_stale(self._thread(ctx))

    async def _redirect(self, inode: int, flags: int, ctx: pyfuse3.RequestContext) -> None:
        """Fail with ESTALE if a worker is to serve the request."""
        if self._redirects and await self._redirects.begin(self._thread(ctx), inode, flags):
            raise _refuse(errno.ESTALE)

    @_by_inode
    async def open(self, inode: int, flags: int, ctx: pyfuse3.RequestContext) -> pyfuse3.FileInfo:
        """Open for I/O, here or in a worker."""
        await self._redirect(inode, flags, ctx)
        return await self._open(inode, flags, ctx)

    @_by_inode
    async def _open(self, inode: int, flags: int, ctx: pyfuse3.RequestContext) -> pyfuse3.FileInfo:
        """Open for I/O; with O_TRUNC the VDI is attached and emptied.

        A snapshot's pages stay in the kernel's cache, also from one open to the next.
        """
        handle = await self.handles.open(inode, flags)
        if flags & os.O_TRUNC:
            try:
                if handle.writable:
                    await self._resize_open(handle, 0, ctx)
                else:
                    await self._resize_closed(inode, 0, ctx)
            except BaseException:
                self.handles.release(handle.fh)
                raise
        kept = handle.node.volume.read_only
        return pyfuse3.FileInfo(fh=handle.fh, direct_io=not kept, keep_cache=kept)

    @_replies
    async def create(
        self, parent_inode: int, name: bytes, mode: int, flags: int, ctx: pyfuse3.RequestContext
    ) -> tuple[pyfuse3.FileInfo, pyfuse3.EntryAttributes]:
        """Make an empty VDI and open it."""
        path = await self._path(parent_inode, name)
        mode, uid, gid = await self._maker(parent_inode, mode, ctx)
        try:
            made = await self._namespace.create(path, mode, uid, gid)
        except VdiExistsError as exists:
            # Another host made it since the kernel looked.
            if flags & os.O_EXCL:
                raise
            try:
                made = await self._namespace.lookup(path)
            except VdiNotFoundError:
                # The name is kept for the snapshots of a VDI that was deleted.
                raise exists from None
        opened, entry = await self._open(made.id, flags & ~os.O_EXCL, ctx), self._entry(made)
        entry.attr_timeout = TIMEOUT_S  # A new file is no migration's target.
        return opened, entry

    @_replies
    async def mknod(
        self, parent_inode: int, name: bytes, mode: int, rdev: int, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        """Make an empty VDI; device files are refused."""
        if not stat.S_ISREG(mode):
            raise _refuse(errno.EPERM)
        path = await self._path(parent_inode, name)
        mode, uid, gid = await self._maker(parent_inode, mode, ctx)
        return self._entry(await self._namespace.create(path, mode, uid, gid))

    @_replies
    async def mkdir(
        self, parent_inode: int, name: bytes, mode: int, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        """Make a folder."""
        path = await self._path(parent_inode, name)
        mode, uid, gid = await self._maker(parent_inode, mode | stat.S_IFDIR, ctx)
        return self._entry(await self._namespace.make_folder(path, mode, uid, gid))

    @_replies
    async def symlink(
        self, parent_inode: int, name: bytes, target: bytes, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        """Make a symbolic link."""
        path = await self._path(parent_inode, name)
        _, uid, gid = await self._maker(parent_inode, 0, ctx)
        return self._entry(await self._namespace.make_link(path, os.fsdecode(target), uid, gid))

    @_by_inode
    async def readlink(self, inode: int, ctx: pyfuse3.RequestContext) -> bytes:
        """Return a symbolic link's target."""
        if self._redirects and (target := self._redirects.follow(inode)):
            return target
        return os.fsencode((await self._namespace.get(inode)).target)

    async def link(
        self, inode: int, new_parent_inode: int, new_name: bytes, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        """Refuse: a VDI has one name."""
        raise _refuse(errno.EPERM)

    # -- rename and delete ----------------------------------------------------------------------

    async def _wait_closed(self, name: str) -> Attributes:
        """Wait until a file that was just closed is released, so that it is not in use."""
        found = await self._namespace.lookup(name)
        if not self.handles.is_open(found.id):
            await self.handles.wait_closed(found.id)
        return found

    @_replies
    async def unlink(self, parent_inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> None:
        """Delete a file or link."""
        path = await self._path(parent_inode, name)
        found = await self._wait_closed(path)
        await self._namespace.delete(path)
        _audit(audit_events.deleted(path, found.id), ctx)

    @_replies
    async def rmdir(self, parent_inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> None:
        """Remove an empty folder."""
        await self._namespace.delete(await self._path(parent_inode, name))

    @_replies
    async def rename(
        self,
        parent_inode_old: int,
        name_old: bytes,
        parent_inode_new: int,
        name_new: bytes,
        flags: int,
        ctx: pyfuse3.RequestContext,
    ) -> None:
        """Rename, also while open; two files cannot be exchanged.

        Only the tag of a snapshot's name can be changed.
        """
        if flags & ~pyfuse3.RENAME_NOREPLACE:
            raise _refuse(errno.EINVAL)
        old = await self._path(parent_inode_old, name_old)
        new = await self._path(parent_inode_new, name_new)
        replace = not flags & pyfuse3.RENAME_NOREPLACE
        if replace:
            try:
                replaced = await self._wait_closed(new)
            except VdiNotFoundError:
                replace = False
        try:
            await self._namespace.rename(old, new, replace)
        except UsageError as error:
            if error.errno == errno.EINVAL:
                # mv(1) takes EINVAL for a move of a directory into itself, and says so.
                raise _refuse(errno.EPERM) from error
            raise
        if replace:
            _audit(audit_events.deleted(new, replaced.id), ctx)

    # -- listing --------------------------------------------------------------------------------

    @_replies
    async def opendir(self, inode: int, ctx: pyfuse3.RequestContext) -> int:
        """Return a handle that encodes the folder, so that the next process can use it too."""
        return (next(self._listing_numbers) & _LOW) << _ID_BITS | inode

    @_replies
    async def readdir(self, fh: int, start_id: int, token: pyfuse3.ReaddirToken) -> None:
        """List names with attributes; the listing is taken at its start and then stays."""
        if self._is_worker:
            return  # Or `rm -r` of what looks like a leftover folder would delete every disk.
        if start_id == 0 or fh not in self._listings:
            folder = await self._namespace.get(fh & (1 << _ID_BITS) - 1)
            found = await self._namespace.list(folder.name)
            if self._hide_snapshots:
                found = [each for each in found if not each.read_only]
            self._listings[fh] = found
        listing = self._listings.get(fh, ())
        for position in range(start_id, len(listing)):
            attributes = listing[position]
            name = os.fsencode(attributes.name.rpartition("/")[2])
            if not pyfuse3.readdir_reply(token, name, self._entry(attributes), position + 1):
                break

    async def releasedir(self, fh: int) -> None:
        """End a listing."""
        self._listings.pop(fh, None)

    async def forget(self, inode_list: Sequence[tuple[int, int]]) -> None:
        """Nothing to do: the kernel's references keep nothing alive here."""
