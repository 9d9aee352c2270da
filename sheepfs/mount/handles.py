"""Open files of the mount: handles as the kernel numbers them, and the volumes behind them.

Always holds:
- A `Node` exists exactly as long as one of its handles is open; all handles of a VDI share it.
- `Node.attached` is False while an attach or detach is in progress: a change that comes then waits
  for `Node.gate`, so that none slips through to a volume that is being released.
- A snapshot is opened for reading alone, so no change of it can come this far.
- State that the next process needs (files that programs have open, locks) is in the journal before
  the reply is sent.
- Opening never attaches; the first change, or lock that means writing, does. The VDI is released
  when the last such lock is dropped (live migration), or else with its last handle.
"""

from __future__ import annotations

import errno
import itertools
import logging
import os
import time
from collections.abc import Callable, Sequence
from functools import partial

import trio

from sheepfs.core.backend import Namespace, OpenVolume
from sheepfs.core.errors import (
    FencedError,
    HeldElsewhereError,
    ReadOnlyError,
    SheepError,
    VdiNotFoundError,
    to_errno,
)
from sheepfs.journal import Journal
from sheepfs.mount.appends import Appends
from sheepfs.mount.interrupts import Interrupts
from sheepfs.mount.locks import MAX_OFFSET, Lock, LockTable, means_writing
from sheepfs.mount.window import Window

log = logging.getLogger(__name__)

CLOSING_S = 1.0
"""How long an open waits for the file's previous close to finish."""

RETRY_S = 0.5


class Node:
    """An open VDI of this mount."""

    __slots__ = (
        "appends",
        "attached",
        "gate",
        "handles",
        "held_elsewhere",
        "id",
        "leaving",
        "locks",
        "reads",
        "traffic",
        "unlocked",
        "volume",
        "waiting",
        "writable",
        "writes",
    )

    def __init__(
        self, vdi: int, volume: OpenVolume, on_locks: Callable[[Sequence[Lock]], None]
    ) -> None:
        self.id = vdi
        self.volume = volume
        self.traffic = volume.traffic
        self.handles = 0
        self.writable: set[int] = set()
        """Handles that are open for writing."""
        self.attached = False
        self.appends = Appends()
        self.reads, self.writes = Window(), Window()
        """Separate, so that reads go on while the cluster takes no writes."""
        self.held_elsewhere = False
        """The last try to attach failed since another mount holds the VDI."""
        self.locks = LockTable(on_locks)
        self.unlocked = trio.Event()
        """Set, and replaced by a fresh one, whenever a lock is dropped."""
        self.leaving = 0
        """Detach tasks that are running because a closed handle had the last writer's lock."""
        self.gate = trio.Lock()
        self.waiting: list[Callable[[int], None]] = []
        """Changes that came before the VDI was attached, in order."""

    def is_locked_by_writer(self, owner: int | None = None) -> bool:
        """Return whether a lock means writing: any, or one of this owner."""
        return any(
            means_writing(lock, writable=lock.handle in self.writable)
            for lock in self.locks.held
            if owner in (None, lock.owner)
        )


class Handle:
    """One open file; `fh` is its number in the kernel's requests."""

    __slots__ = ("fh", "node", "writable")

    def __init__(self, fh: int, node: Node, *, writable: bool) -> None:
        self.fh = fh
        self.node = node
        self.writable = writable


def code_of(error: Exception, what: str) -> int:
    """Return the errno for an error and log it; an unexpected error gets a traceback."""
    if not isinstance(error, SheepError | OSError):
        log.error("%s failed", what, exc_info=error)
    elif not isinstance(error, HeldElsewhereError):
        log.warning("%s: %s", what, error)
    return to_errno(error)


class Handles:
    """The mount's table of open files.

    Args:
        journal: tells the process after this one what is open and locked.

    Attributes:
        interrupts: the requests that tasks work on.
    """

    def __init__(self, namespace: Namespace, nursery: trio.Nursery, journal: Journal) -> None:
        self.interrupts = Interrupts()
        self.by_fh: dict[int, Handle] = {}
        self.nodes: dict[int, Node] = {}
        self.namespace = namespace
        self._nursery = nursery
        self._journal = journal
        # Start above any number that an earlier process of this mount used.
        self._numbers = itertools.count(time.monotonic_ns())
        self._closing: dict[int, int] = {}
        """VDI id -> handles released whose volume has not finished closing."""
        self._closed = trio.Event()
        self.stopping = False

    async def open(self, vdi: int, flags: int, *, again: bool = False) -> Handle:
        """Open a VDI for one more handle; `flags` are those of open(2), `again` is the namespace's.

        Raises:
            SheepError: the backend cannot open it.
            ReadOnlyError: a snapshot cannot be opened for writing.
            OSError: ENOTCONN, the mount is being stopped.
        """
        if self.stopping:
            raise OSError(errno.ENOTCONN, "the mount is being stopped")
        if vdi not in self.nodes:
            # The previous user may have been fenced; that volume fails all I/O until it is closed.
            with trio.move_on_after(CLOSING_S):
                await self.wait_closed(vdi)
        volume = await self.namespace.open(vdi, again=again)
        writable = flags & os.O_ACCMODE != os.O_RDONLY
        if volume.read_only and (writable or flags & os.O_TRUNC):
            await volume.close()
            raise ReadOnlyError(f"{volume.attributes().name} is a snapshot")
        # No await from here on: the handle must not be lost.
        return self._add(next(self._numbers), vdi, volume, writable=writable)

    def _add(self, fh: int, vdi: int, volume: OpenVolume, *, writable: bool) -> Handle:
        node = self.nodes.get(vdi)
        if node is None:
            node = self.nodes[vdi] = Node(vdi, volume, partial(self._locked, vdi))
        node.handles += 1
        if writable:
            node.writable.add(fh)
        handle = self.by_fh[fh] = Handle(fh, node, writable=writable)
        return handle

    def get(self, fh: int) -> Handle:
        """Return an open handle. Raises OSError (EBADF) if there is none of that number."""
        handle = self.by_fh.get(fh)
        if handle is None:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        return handle

    def release(self, fh: int) -> None:
        """Forget a handle at once, drop its locks, and close the volume in a task."""
        handle = self.by_fh.pop(fh, None)
        if handle is None:
            return
        self._nursery.start_soon(self._close, self._remove(handle))

    async def close(self, handle: Handle) -> None:
        """Close a handle that the mount opened for itself."""
        if self.by_fh.pop(handle.fh, None) is not None:
            await self._close(self._remove(handle))

    def _remove(self, handle: Handle) -> Node:
        node = handle.node
        self._journal.change({"files": {str(handle.fh): None}})
        node.handles -= 1
        if not node.handles:
            del self.nodes[node.id]
        self._closing[node.id] = self._closing.get(node.id, 0) + 1
        if self._unlock(node, partial(node.locks.release_handle, handle.fh)) and node.handles:
            node.leaving += 1
            self._nursery.start_soon(self._leave, node)
        node.writable.discard(handle.fh)
        return node

    def unlock(self, node: Node, owner: int, start: int = 0, end: int = MAX_OFFSET) -> bool:
        """Drop an owner's locks in a range; return whether the last writer's lock went too."""
        return self._unlock(node, partial(node.locks.release, owner, start, end))

    def _unlock(self, node: Node, release: Callable[[], bool]) -> bool:
        had_writer = node.is_locked_by_writer()
        if release():
            self.wake(node)
        return had_writer and not node.is_locked_by_writer()

    async def _close(self, node: Node) -> None:
        try:
            # Behind an attach or detach under way, so that the volume sees one thing at a time.
            async with node.gate:
                if not node.handles:
                    node.attached = False
                await node.volume.close()
        except Exception as error:
            code_of(error, f"closing VDI {node.id}")
        finally:
            self._closing[node.id] -= 1
            if not self._closing[node.id]:
                del self._closing[node.id]
            self._closed.set()
            self._closed = trio.Event()

    def is_open(self, vdi: int) -> bool:
        """Return whether a program has the VDI open through this mount."""
        return vdi in self.nodes

    async def wait_closed(self, vdi: int) -> None:
        """Wait until the VDI's released handles have finished closing.

        The kernel announces a close(2) without waiting for it: without this, `rm` right after a
        program exits would find its file held.
        """
        while vdi in self._closing:
            await self._closed.wait()

    # -- from one process to the next -----------------------------------------------------------

    def opened(self, fh: int, request: int) -> None:
        """Note that a program is about to be given a handle, in the answer to this request."""
        handle = self.by_fh[fh]
        self._journal.change({"files": {str(fh): [handle.node.id, handle.writable, request]}})

    def _locked(self, vdi: int, locks: Sequence[Lock]) -> None:
        self._journal.change({"locks": {str(vdi): list(locks) or None}})

    async def restore(self) -> None:
        """Restore the open files and locks of the previous process.

        Raises: SheepError.
        """
        files = self._journal.document.get("files", {})
        locks = self._journal.document.get("locks", {})
        for fh, (vdi, writable, _) in list(files.items()):
            try:
                volume = await self.namespace.open(vdi, again=True)
            except VdiNotFoundError:
                log.error("VDI %d, which a program has open, was deleted for good meanwhile", vdi)
            else:
                node = self._add(int(fh), vdi, volume, writable=writable).node
                node.locks.held = [Lock(*lock) for lock in locks.get(str(vdi), ())]

    def forget_request(self, request: int) -> None:
        """Close what was opened for a request that the kernel has no answer to."""
        for fh, (_, _, number) in list(self._journal.document.get("files", {}).items()):
            if number == request:
                self.release(int(fh))

    async def go_on(self, vdi: int) -> None:
        """Reattach a VDI that the previous process held, as soon as possible.

        If another host has taken it meanwhile, or it is gone, its files are closed here: programs
        get EBADF, and do not see the other host's writes. Any other failure is retried, since a
        program could never get its files back.
        """
        while not self.stopping:
            try:
                return await self._hold_again(vdi)
            except (FencedError, VdiNotFoundError) as error:
                log.error("VDI %d is lost to the programs that have it open: %s", vdi, error)
                for handle in [h for h in self.by_fh.values() if h.node.id == vdi]:
                    self.release(handle.fh)
                return None
            except SheepError as error:
                log.warning("VDI %d is waiting to be reattached: %s", vdi, error)
            await trio.sleep(RETRY_S)
        return None

    async def _hold_again(self, vdi: int) -> None:
        handle = await self.open(vdi, os.O_RDWR, again=True)
        try:
            await self.attach(handle.node)
        finally:
            # If no program has it open any more, this flushes and detaches it cleanly.
            await self.close(handle)

    # -- attach ---------------------------------------------------------------------------------

    async def attach(self, node: Node) -> None:
        """Make this mount the VDI's one writer, if it is not yet.

        Raises:
            HeldElsewhereError: another mount holds it.
            SheepError: the backend cannot tell or fence.
        """
        if node.attached:
            return
        # The last handle may still be closing, and its detach would undo our attach.
        await self.wait_closed(node.id)
        async with node.gate:
            if node.attached:
                return
            try:
                await node.volume.attach()
            except HeldElsewhereError:
                node.held_elsewhere = True
                raise
            node.attached = True
            node.appends = Appends(node.volume.size)
            node.held_elsewhere = False

    async def detach(self, node: Node) -> int:
        """Flush a VDI and let others attach it, unless a writer has locked it again meanwhile.

        Returns:
            0, or the errno of a flush that failed.
        """
        async with node.gate:
            if not node.attached or node.is_locked_by_writer():
                return 0
            node.attached = False
            try:
                await node.volume.detach()
            except Exception as error:
                return code_of(error, f"detaching VDI {node.id}")
            return 0

    async def _leave(self, node: Node) -> None:
        try:
            await self.detach(node)
        finally:
            node.leaving -= 1

    def when_attached(self, node: Node, then: Callable[[int], None]) -> None:
        """Call `then` with 0 once the VDI is attached, or with the errno why it cannot be."""
        if node.attached:
            then(0)
            return
        node.waiting.append(then)
        if len(node.waiting) == 1:
            self._nursery.start_soon(self._attach_for_waiting, node)

    async def attached(self, node: Node) -> int:
        """Wait until the VDI is attached; return 0, or the errno why it cannot be.

        Cancellation: ends the waiting only; the attach itself goes on in a task of its own.
        """
        tried = trio.Event()
        result = 0

        def done(code: int) -> None:
            nonlocal result
            result = code
            tried.set()

        self.when_attached(node, done)
        await tried.wait()
        return result

    async def _attach_for_waiting(self, node: Node) -> None:
        code = 0
        try:
            await self.attach(node)
        except Exception as error:
            code = code_of(error, f"attaching VDI {node.id}")
        waiting, node.waiting = node.waiting, []
        for then in waiting:
            then(code)

    def wake(self, node: Node) -> None:
        """Wake the tasks that wait for a lock."""
        node.unlocked.set()
        node.unlocked = trio.Event()

    async def shut_down(self) -> None:
        """Flush and close everything; new opens are refused from now on."""
        self.stopping = True
        async with trio.open_nursery() as nursery:
            for handle in list(self.by_fh.values()):
                nursery.start_soon(self.close, handle)
        while self._closing:
            await self._closed.wait()
