"""GETLK, SETLK and SETLKW: byte-range locks, which also attach and detach VDIs.

Always holds:
- A lock that means writing (`locks.means_writing`) needs the VDI attached here; a VDI that another
  mount holds is locked by a foreign owner. All other locks attach nothing, and stay when the VDI is
  released or held by another mount.
- A reader's lock against writers (`locks.denies_writers`) keeps other hosts from attaching the VDI
  for writing, from before its reply. The remaining locks are this mount's alone.
- A snapshot is never attached: a lock of it that means writing fails (EROFS).
- When the last lock that means writing is dropped, the VDI is released before the reply, so that
  the target of a live migration can attach it as soon as the source's unlock has returned.
  If that cannot flush, the unlock fails, whichever task or process has released it.
  If etcd does not answer, the unlock returns, and the VDI stays locked until etcd is back.
- Querying a lock (GETLK) attaches nothing, unless the owner holds a lock that means writing.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable

import trio

from sheepfs.core.errors import ProtocolError
from sheepfs.mount import protocol
from sheepfs.mount.handles import Handle, Handles, Node
from sheepfs.mount.locks import Lock, denies_writers, foreign_conflict, means_writing
from sheepfs.mount.protocol import LockType, Op
from sheepfs.mount.replies import Replies

FOREIGN_LOCK_POLL_S = 0.5
"""How often a waiting lock polls whether another mount has released the VDI."""


class LockRequests:
    """Answers to requests about locks."""

    def __init__(self, replies: Replies, handles: Handles, nursery: trio.Nursery) -> None:
        self._replies = replies
        self._handles = handles
        self._nursery = nursery
        self.waiting: dict[int, trio.CancelScope] = {}
        """Requests that an INTERRUPT ends at once: number -> scope of the task."""
        self.answers: dict[Op, Callable[[int, memoryview], None]] = {
            Op.GETLK: lambda u, r: replies.start(u, self._get_lock, bytes(r)),
            Op.SETLK: lambda u, r: self._set(u, bytes(r), wait=False),
            Op.SETLKW: lambda u, r: self._set(u, bytes(r), wait=True),
        }

    def interrupt(self, unique: int) -> bool:
        """End a request that waits for a lock; False if it is no such request."""
        scope = self.waiting.get(unique)
        if scope is None:
            return False
        scope.cancel()
        return True

    def interrupt_all(self) -> None:
        """End all requests that wait for a lock."""
        for scope in self.waiting.values():
            scope.cancel()

    def unlock(
        self, unique: int, node: Node, owner: int, start: int, end: int, code: int = 0, fh: int = 0
    ) -> None:
        """Drop an owner's locks in a range, and reply with `code` once other hosts can go on.

        A migration's target attaches when this returns. QEMU may have reopened the file, closed the
        handle with the locks, and be unlocking what it no longer has. `fh`: the file that asks.
        """
        denied = node.denies_writers()
        self._handles.unlock(node, owner, start, end)
        if self._replies.is_repeated(unique):
            # The release that it began may be over by now.
            code = code or self._handles.holds.unreported.get(fh, 0)
        if node.leaving or denied != node.denies_writers():
            releaser = fh if node.leaving else 0
            self._nursery.start_soon(self.detach_and_reply, unique, node, code, releaser)
        else:
            self._replies.fail(unique, code)

    async def detach_and_reply(self, unique: int, node: Node, code: int = 0, fh: int = 0) -> None:
        """Detach the VDI, then reply with `code`, or the errno of a flush that failed."""
        # Another task may be first, and get the error: it is kept for the file `fh`.
        detached = await self._handles.detach(node) or self._handles.holds.unreported.get(fh, 0)
        self._replies.fail(unique, code or detached)

    async def _held_elsewhere(self, node: Node) -> bool:
        """Try to attach for a lock; True if another mount is the writer.

        Cancellation: ends the waiting only.
        """
        result = await self._handles.attached(node)
        if result and not node.held_elsewhere:
            raise OSError(result, os.strerror(result))
        return bool(result)

    async def _get_lock(self, raw: bytes) -> bytes:
        request = protocol.decode_lock(raw)
        handle = self._handles.get(request.fh)
        wanted = _lock_of(request)
        blocker = handle.node.locks.conflict(wanted)
        if blocker is None:
            foreign = foreign_conflict(wanted, writable=handle.writable)
            if foreign is not None and await self._is_in_use_elsewhere(handle.node, wanted):
                blocker = foreign
        if blocker is None:
            return protocol.pack_lock(request.start, request.end, LockType.UNLOCK, 0)
        kind = LockType.WRITE if blocker.exclusive else LockType.READ
        return protocol.pack_lock(blocker.start, blocker.end, kind, blocker.pid)

    async def _is_in_use_elsewhere(self, node: Node, wanted: Lock) -> bool:
        if node.attached:
            return False
        if node.is_locked_by_writer(wanted.owner):
            # It goes on to write if nothing is in its way.
            return await self._held_elsewhere(node)
        if denies_writers(wanted) and await self._handles.sharing.denies_writers(node.id):
            return True
        return await node.volume.is_used_elsewhere()

    def _set(self, unique: int, raw: bytes, *, wait: bool) -> None:
        request = protocol.decode_lock(raw)
        handle = self._handles.by_fh.get(request.fh)
        if handle is None:
            # The locks of a fenced file are gone already.
            unlocks = request.type == LockType.UNLOCK
            self._replies.fail(unique, 0 if unlocks else self._handles.refusal(request.fh))
        elif request.type == LockType.UNLOCK:
            self.unlock(
                unique, handle.node, request.owner, request.start, request.end, 0, handle.fh
            )
        else:
            wanted = _lock_of(request)
            scope = self.waiting[unique] = trio.CancelScope()
            self._nursery.start_soon(self._set_lock, unique, handle, wanted, wait, scope)

    async def _set_lock(
        self, unique: int, handle: Handle, wanted: Lock, wait: bool, scope: trio.CancelScope
    ) -> None:
        code = errno.EINTR
        try:
            with scope:
                code = await self._acquire(handle, wanted, wait=wait)
        except OSError as error:
            code = error.errno or errno.EIO
        finally:
            del self.waiting[unique]
        if not code and handle.node.denies_writers():
            await self._handles.sharing.wait_announced(handle.node.id)
        if not self._replies.fail(unique, code) and not code:
            # The kernel gave up on the request, so nobody would ever unlock this.
            self._handles.unlock(handle.node, wanted.owner, wanted.start, wanted.end)
        if code or handle.node.leaving:
            await self._handles.detach(handle.node)  # It may have been attached for nothing.

    async def _acquire(self, handle: Handle, wanted: Lock, *, wait: bool) -> int:
        node = handle.node
        while handle.fh in self._handles.by_fh:
            writes = means_writing(wanted, writable=handle.writable)
            if writes and node.volume.read_only:
                return errno.EROFS
            writes = writes and not node.locks.conflict(wanted)  # Or it attaches for nothing.
            foreign = writes and await self._held_elsewhere(node)
            if handle.fh not in self._handles.by_fh or (writes and not (foreign or node.attached)):
                continue  # It was lost since, or another program has released it.
            blocker = foreign_conflict(wanted, writable=handle.writable) if foreign else None
            if blocker is None:
                blocker = node.locks.acquire(wanted)
            if blocker is None:
                return 0
            if not wait:
                return errno.EAGAIN
            with trio.move_on_after(FOREIGN_LOCK_POLL_S if foreign else float("inf")):
                await node.unlocked.wait()
        return self._handles.refusal(handle.fh)


def _lock_of(request: protocol.LockRequest) -> Lock:
    if request.type not in (LockType.READ, LockType.WRITE) or request.end < request.start:
        raise ProtocolError(f"lock of type {request.type}, {request.start} to {request.end}")
    return Lock(
        request.owner,
        request.fh,
        request.pid,
        request.start,
        request.end,
        request.type == LockType.WRITE,
    )
