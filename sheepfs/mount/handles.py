"""Open files of the mount: handles as the kernel numbers them, and the volumes behind them.

Always holds:
- All handles of a VDI share one `Node`, which lives until the last of them has finished closing.
- The disk's state machine (`sheepfs.core.holding`) decides. `Node.attached` and `Handle.may_change`
  only cache its answers for the data path, and `_follow` alone sets them.
- A file that the machine has fenced is closed here at once, so no request finds its handle.
- A snapshot is opened for reading alone, so no change of it can come this far.
- State that the next process needs (files that programs have open, locks) is in the journal before
  the reply is sent.
- An open waits for no attach. The first change, or lock that means writing, attaches the disk,
  unless it was reserved before (`sheepfs.cluster.reservations`).
"""

from __future__ import annotations

import errno
import itertools
import logging
import os
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

import trio

from sheepfs.core.backend import Done, Namespace, OpenVolume, Sharing
from sheepfs.core.errors import (
    HeldElsewhereError,
    ReadOnlyError,
    SheepError,
    VdiNotFoundError,
    to_errno,
)
from sheepfs.core.holding import DEAD, Disk, Event, File, FileEvent
from sheepfs.mount.appends import Appends
from sheepfs.mount.askers import Askers, Caller
from sheepfs.mount.holder import RETRY_S as RETRY_S
from sheepfs.mount.holder import Holder
from sheepfs.mount.interrupts import Interrupts
from sheepfs.mount.lanes import Lanes
from sheepfs.mount.locks import MAX_OFFSET, Lock, LockTable, denies_writers, means_writing
from sheepfs.mount.processes import Processes
from sheepfs.runtime.callbacks import OperationError, completion
from sheepfs.runtime.hold_table import FILES, LOCKS
from sheepfs.runtime.journal import Journal
from sheepfs.runtime.scheduler import Scheduler
from sheepfs.runtime.tasks import gather

log = logging.getLogger(__name__)

CLOSING_S = 1.0
"""How long an open waits for the file's previous close to finish."""
OPEN_POLL_S = 0.01


class Node:
    """An open VDI of this mount."""

    __slots__ = (
        "appends",
        "askers",
        "attached",
        "handles",
        "held_elsewhere",
        "holder",
        "id",
        "is_attaching",
        "lanes",
        "lockless",
        "locks",
        "traffic",
        "unlocked",
        "volume",
        "writable",
    )

    def __init__(
        self, vdi: int, volume: OpenVolume, lanes: Lanes, on_locks: Callable[[Sequence[Lock]], None]
    ) -> None:
        self.id = vdi
        self.volume = volume
        self.traffic = volume.traffic
        self.handles = 0
        self.writable: set[int] = set()
        """Handles that are open for writing."""
        self.lockless: set[int] = set()
        """Those of them that have never taken a lock."""
        self.holder: Holder
        self.attached = False
        self.appends = Appends()
        self.lanes = lanes
        self.held_elsewhere = False
        """The last try to attach failed since another mount holds the VDI."""
        self.locks = LockTable(on_locks)
        volume.is_written_by_qemu = self.locks.has_qemu_writer
        self.unlocked = trio.Event()
        """Set, and replaced by a fresh one, whenever a lock is dropped."""
        self.askers: Askers
        self.is_attaching = False

    @property
    def waiting(self) -> list[Done]:
        """Changes that came before the VDI was attached, in order."""
        return self.askers.waiting

    @property
    def asks(self) -> bool:
        """Whether a change waits that is worth asking another host for the VDI."""
        return bool(self.askers)

    @property
    def gate(self) -> trio.Lock:
        """Held during an attach or detach."""
        return self.holder.gate

    @property
    def leaving(self) -> bool:
        """Whether the VDI is being released, or is about to be."""
        is_unneeded = self.attached and not self.holder.is_needed
        return is_unneeded or self.holder.hold.allows(Event.DETACHED)

    def denies_writers(self) -> bool:
        """Return whether a reader's lock says that nobody may write."""
        return any(
            denies_writers(lock) and not self.is_locked_by_writer(lock.owner)
            for lock in self.locks.held
        )

    def is_locked_by_writer(self, owner: int | None = None) -> bool:
        """Return whether a lock means writing: any, or one of this owner."""
        return any(
            means_writing(lock, writable=lock.handle in self.writable)
            for lock in self.locks.held
            if owner in (None, lock.owner)
        )


class Handle:
    """One open file; `fh` is its number in the kernel's requests."""

    __slots__ = ("fh", "may_change", "node", "writable")

    def __init__(self, fh: int, node: Node, *, writable: bool) -> None:
        self.fh = fh
        self.node = node
        self.writable = writable
        self.may_change = False

    @property
    def awaits_resume(self) -> bool:
        """Whether its reads must wait until it is clear if another host has taken the disk."""
        return not self.node.attached and self.writable and self.node.holder.hold.resumes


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
        has_siblings: the mount has workers, or is one.

    Attributes:
        interrupts: the requests that tasks work on.
        holds: the state of each disk and file.
        unattached: the open files whose disk is not attached.
    """

    def __init__(
        self, namespace: Namespace, nursery: trio.Nursery, journal: Journal,
        *, has_siblings: bool = False,
    ) -> None:  # fmt: skip
        self.has_siblings = has_siblings
        self.interrupts = Interrupts()
        self.by_fh: dict[int, Handle] = {}
        self.on_removed: list[Callable[[int], None]] = []
        """Are told the handle of each file that is closed or fenced."""
        self.nodes: dict[int, Node] = {}
        self.unattached: set[int] = set()
        self.processes = Processes()
        self.namespace = namespace
        self._nursery = nursery
        self._journal = journal
        self.scheduler: Scheduler = getattr(namespace, "scheduler", None) or Scheduler(nursery)
        self.holds = journal.holds
        self.sharing: Sharing = getattr(namespace, "sharing", None) or Sharing()
        self.sharing.on_lost, self.sharing.on_handover = self._lose, self._hand_over
        self.sharing.on_free = self._reserve
        self._alive: dict[int, Node] = {}
        """`nodes`, and those that are still closing."""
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
        volume = await self._open_volume(vdi, again=again)
        writable = flags & os.O_ACCMODE != os.O_RDONLY
        if volume.read_only and (writable or flags & os.O_TRUNC):
            await volume.close()
            raise ReadOnlyError(f"{volume.attributes().name} is a snapshot")
        handle = self._new(vdi, volume, writable=writable)
        try:
            if volume.read_only or (writable and not handle.node.attached):
                await self.sharing.wait_announced(vdi)
        except BaseException:
            self.release(handle.fh)
            raise
        return handle

    async def _open_volume(self, vdi: int, *, again: bool) -> OpenVolume:
        """Open a volume once it is clear whether the files that are open now have lost it."""
        if vdi not in self.nodes:
            with trio.move_on_after(CLOSING_S):
                await self.wait_closed(vdi)
        if self.holds[vdi].disk is not Disk.FREE:
            await self.sharing.revalidate(vdi)
        while not self.holds[vdi].admits_opens:  # noqa: ASYNC110
            await trio.sleep(OPEN_POLL_S)
        return await self.namespace.open(vdi, again=again)

    def _new(self, vdi: int, volume: OpenVolume, *, writable: bool) -> Handle:
        handle = self._add(next(self._numbers), vdi, volume, writable=writable)
        handle.node.holder.step(self.holds[vdi].opened(handle.fh, writable=writable))
        return handle

    def _add(self, fh: int, vdi: int, volume: OpenVolume, *, writable: bool) -> Handle:
        node = self._alive.get(vdi)
        if node is None or node.volume is not volume:
            lanes = Lanes(self.scheduler, volume.traffic)
            node = self._alive[vdi] = Node(vdi, volume, lanes, partial(self._locked, vdi))
            node.askers = Askers(vdi, self.processes)
            node.holder = Holder(
                vdi, volume, self.holds, self.sharing, node.is_locked_by_writer,
                partial(self._follow, node), node.askers,
            )  # fmt: skip
            node.askers.on_none_left = node.holder.stop_asking
        self.nodes[vdi] = node
        node.handles += 1
        if writable:
            node.writable.add(fh)
            node.lockless.add(fh)
        else:
            self.sharing.add_reader(vdi)
        handle = self.by_fh[fh] = Handle(fh, node, writable=writable)
        return handle

    def _follow(self, node: Node) -> None:
        """Make the handles, and what other hosts know, agree with the machine and the locks."""
        hold = node.holder.hold
        if hold.disk is Disk.HELD and not node.attached:
            node.appends = Appends(node.volume.size)
        node.attached = hold.disk is Disk.HELD
        locked = node.is_locked_by_writer()
        for fh, file in hold.files.items():
            if handle := self.by_fh.get(fh):
                handle.may_change = hold.may_change(fh, locked=locked)
                (self.unattached.discard if node.attached else self.unattached.add)(fh)
                if file in DEAD:
                    self._nursery.start_soon(self._close, self._remove(handle))
        if not node.volume.read_only:
            denies = node.denies_writers()
            self.sharing.announce(node.id, writable=bool(node.writable), denies_writers=denies)
            is_idle = bool(node.lockless) and not denies and not hold.is_needed(locked=locked)
            node.holder.is_reserved &= is_idle and node.attached
            is_free = hold.disk in (Disk.FREE, Disk.CLAIMING)
            self.sharing.reserve(node.id, is_wanted=is_idle and is_free)

    def get(self, fh: int) -> Handle:
        """Return an open handle. Raises OSError (`refusal`) if there is none of that number."""
        handle = self.by_fh.get(fh)
        if handle is None:
            code = self.refusal(fh)
            raise OSError(code, os.strerror(code))
        return handle

    def refusal(self, fh: int, *, flushes: bool = False) -> int:
        """Return the errno for a request whose handle is gone; for a flush it may be 0."""
        file = self.holds[self.holds.find(fh)].files.get(fh)
        if file is None:
            return errno.EBADF
        return self.holds.unreported.get(fh, 0) if flushes and file is File.REVOKED else errno.EIO

    def release(self, fh: int) -> None:
        """Forget a handle at once, drop its locks, and close the volume in a task."""
        if node := self._forget(fh):
            self._nursery.start_soon(self._close, node)

    async def close(self, handle: Handle) -> None:
        """Close a handle that the mount opened for itself."""
        if node := self._forget(handle.fh):
            await self._close(node)

    def _forget(self, fh: int) -> Node | None:
        """Tell the machine that a file is closed; return the node whose volume must follow."""
        if handle := self.by_fh.get(fh):
            node = self._remove(handle)
            node.holder.step(node.holder.hold.closed(fh))
            return node
        if vdi := self.holds.find(fh):
            self.holds[vdi] = self.holds[vdi].closed(fh)
        return None

    def _remove(self, handle: Handle) -> Node:
        node = self.by_fh.pop(handle.fh).node
        for on_removed in self.on_removed:
            on_removed(handle.fh)
        handle.may_change = False
        if not handle.writable:
            self.sharing.remove_reader(node.id)
        self._journal.change({FILES: {str(handle.fh): None}})
        node.handles -= 1
        if not node.handles:
            del self.nodes[node.id]
        self._closing[node.id] = self._closing.get(node.id, 0) + 1
        for handles in (node.writable, node.lockless, self.unattached):
            handles.discard(handle.fh)
        node.askers.drop_file(handle.fh)
        node.locks.release_handle(handle.fh)
        self.wake(node)
        return node

    def unlock(self, node: Node, owner: int, start: int = 0, end: int = MAX_OFFSET) -> bool:
        """Drop an owner's locks in a range; return whether the last writer's lock went too."""
        had_writer = node.is_locked_by_writer()
        if node.locks.release(owner, start, end):
            self.wake(node)
        return had_writer and not node.is_locked_by_writer()

    async def _close(self, node: Node) -> None:
        try:
            await self.detach(node)
            # Behind an attach or detach under way, so that the volume sees one thing at a time.
            async with node.gate:
                await node.volume.close()
        except Exception as error:
            code_of(error, f"closing disk {node.id}")
        finally:
            self._closing[node.id] -= 1
            if not self._closing[node.id]:
                del self._closing[node.id]
                if node.id not in self.nodes:
                    del self._alive[node.id]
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
        if handle := self.by_fh.get(fh):
            self._journal.change({FILES: {str(fh): [handle.node.id, handle.writable, request]}})

    def _locked(self, vdi: int, locks: Sequence[Lock]) -> None:
        self._journal.change({LOCKS: {str(vdi): list(locks) or None}})
        node = self._alive[vdi]
        node.lockless -= {lock.handle for lock in locks}
        writers = [
            lock.handle
            for lock in locks
            if means_writing(lock, writable=lock.handle in node.writable)
        ]
        node.holder.step(node.holder.hold.after_file(FileEvent.LOCK, *writers))

    async def restore(self) -> None:
        """Restore the open files and locks of the previous process.

        Raises: SheepError.
        """
        files = dict(self._journal.document.get(FILES, {}))
        # All at once, so that their reads of etcd are merged.
        for fh, volume in await gather(lambda fh: self._reopen(files[fh][0]), list(files)):
            vdi, writable, _ = files[fh]
            if volume:
                self._add(int(fh), vdi, volume, writable=writable)
            else:
                self._journal.change({FILES: {fh: None}})
        for vdi, node in list(self.nodes.items()):
            locks = [Lock(*row) for row in self._journal.document.get(LOCKS, {}).get(str(vdi), ())]
            node.locks.held = [lock for lock in locks if lock.handle in self.by_fh]
            self._locked(vdi, node.locks.held)
        await self.sharing.restored()

    async def _reopen(self, vdi: int) -> OpenVolume | None:
        """Open a VDI that the previous process had open; if it is gone, its files are fenced."""
        try:
            return await self.namespace.open(vdi, again=True)
        except VdiNotFoundError:
            log.error("disk %d, which a program has open, was deleted for good meanwhile", vdi)
        for event in (Event.RESUME, Event.LOSE, Event.DETACHED):
            if self.holds[vdi].allows(event):
                self.holds[vdi] = self.holds[vdi].after(event)
        self._journal.forget_held(vdi)
        return None

    def to_resume(self) -> set[int]:
        """Return the VDIs that need `go_on` before any request."""
        return {*self.namespace.held_before(), *self.holds.to_resume()}

    def forget_request(self, request: int) -> None:
        """Close what was opened for a request that the kernel has no answer to."""
        for fh, (_, _, number) in list(self._journal.document.get(FILES, {}).items()):
            if number == request:
                self.release(int(fh))

    async def go_on(self, vdi: int) -> None:
        """Reattach a VDI that the previous process held, as soon as possible.

        If another host has taken it meanwhile, or it is gone, its open files are fenced.
        """
        while not self.stopping:
            try:
                volume = await self._reopen(vdi)
            except SheepError as error:
                log.warning("disk %d is waiting to be reattached: %s", vdi, error)
                await trio.sleep(RETRY_S)
                continue
            if volume is not None:
                handle = self._new(vdi, volume, writable=False)
                await handle.node.holder.resume(lambda: self.stopping)
                # If no program needs it any more, this flushes and detaches it cleanly.
                self.release(handle.fh)
            return

    # -- holding a disk -------------------------------------------------------------------------

    async def attach(self, node: Node) -> None:
        """Make this mount the VDI's one writer, if it is not yet.

        Raises:
            HeldElsewhereError: another mount holds it.
            SheepError: the backend cannot tell or fence.
        """
        node.held_elsewhere = False
        try:
            await node.holder.claim(lambda: node.asks)
        except HeldElsewhereError:
            node.held_elsewhere = True
            raise

    async def _reserve(self, vdi: int) -> None:
        if (node := self.nodes.get(vdi)) and not self._has_left():
            await node.holder.reserve()
            if node.leaving:  # Its files were closed or locked meanwhile.
                await self.detach(node)

    async def detach(self, node: Node) -> int:
        """Flush a VDI and let others attach it, unless a program needs it.

        On return other hosts also know what is still open and locked here.

        Returns:
            0, or the errno of a flush that failed.
        """
        if self._alive.get(node.id) is not node:
            return 0  # It is closed; the machine may be another node's by now.
        try:
            if node.denies_writers():
                await self.sharing.wait_announced(node.id)  # No writer may get in between.
            await node.holder.release()
        except Exception as error:
            return code_of(error, f"detaching disk {node.id}")
        await self.sharing.wait_announced(node.id)
        return 0

    def _has_left(self) -> bool:
        """Return whether the files are the next process's; this one is only flushing."""
        return self._nursery.cancel_scope.cancel_called

    def _lose(self, vdi: int) -> None:
        if (node := self._alive.get(vdi)) and not self._has_left():
            node.holder.fire(Event.LOSE)

    async def _hand_over(self, vdi: int) -> None:
        """Let another host have a VDI. Raises HeldElsewhereError: it is in use here."""
        if node := self._alive.get(vdi):
            node.holder.is_reserved = False
            if node.holder.is_needed:
                await node.holder.wait_quiet()
            if self._has_left():
                await trio.sleep_forever()  # The request stays in etcd for the next process.
            detached = trio.Event()
            # The request may be withdrawn, and half a hand-over would block the files for ever.
            self._nursery.start_soon(self._offer, node, detached)
            await detached.wait()

    async def _offer(self, node: Node, detached: trio.Event) -> None:
        if self.nodes.get(node.id) is not node:
            # All its files were closed meanwhile; it knows nothing of later locks and writes.
            return detached.set()
        if node.holder.is_needed and not node.holder.is_reserved:
            await node.holder.offer(detached, lambda: self.stopping)
        await self.detach(node)
        detached.set()

    def when_attached(self, node: Node, then: Callable[[int], None]) -> None:
        """Call `then` with 0 once the VDI is attached, or with the errno why it cannot be."""
        if node.attached:
            then(0)
            return
        node.waiting.append(then)
        if not node.is_attaching:
            node.is_attaching = True
            self._nursery.start_soon(self._attach_for_waiting, node)

    def when_writable(
        self, handle: Handle, then: Done, *, asks: bool = True, caller: Caller | None = None
    ) -> None:
        """Call `then` with 0 once a file may change its VDI, or with the errno why it may not.

        Args:
            asks: request a hand-over if another host holds it.
        """
        node = handle.node

        def attached(code: int) -> None:
            if not code and handle.fh in self.by_fh and not handle.may_change:
                node.holder.step(node.holder.hold.after_file(FileEvent.WRITE, handle.fh))
            then(code or (0 if handle.may_change else self.refusal(handle.fh)))

        if handle.fh not in self.by_fh:
            then(self.refusal(handle.fh))
            return
        if asks and not node.attached:
            node.askers.add(handle.fh, caller or Caller(object()), attached)
        self.when_attached(node, attached)

    async def attached(self, node: Node) -> int:
        """Wait until the VDI is attached; return 0, or the errno why it cannot be.

        Cancellation: ends the waiting only; the attach itself goes on in a task of its own.
        """
        try:
            await completion(partial(self.when_attached, node))
        except OperationError as error:
            return error.errno
        return 0

    @asynccontextmanager
    async def changing(
        self, handle: Handle, *, asks: bool = True, is_durable: bool = False,
        thread: int | None = None,
    ) -> AsyncIterator[OpenVolume]:  # fmt: skip
        """Let the block change a file's volume; see `when_writable` and `Holder.changing`.

        Raises OSError: the file may not.
        """
        caller = Caller(object(), thread)
        try:
            while not handle.may_change:
                await completion(partial(self.when_writable, handle, asks=asks, caller=caller))
        except OperationError as error:
            raise OSError(error.errno, os.strerror(error.errno)) from None
        finally:
            handle.node.askers.drop(caller.request, errno.EINTR)
        with handle.node.holder.changing(is_durable=is_durable):
            yield handle.node.volume

    async def _attach_for_waiting(self, node: Node) -> None:
        code = 0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.askers.watch)
            try:
                await node.askers.drop_ended_if_repeated()
                if node.waiting:
                    await self.attach(node)
            except Exception as error:
                code = code_of(error, f"attaching disk {node.id}")
            nursery.cancel_scope.cancel()
            node.is_attaching, is_unwanted = False, not node.waiting
            node.askers.finish(code)
        if is_unwanted and node.leaving:
            await self.detach(node)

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
