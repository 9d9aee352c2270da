"""Keeps QEMU responsive while a flush, a discard or a zeroing waits for the cluster.

The kernel holds the file's lock until such a request has its reply. With aio=io_uring, the guest's
next write waits for that lock in QEMU's event loop, and the monitor and the guest freeze. So the
mount *abandons* a slow request: it replies EINTR, which frees the lock, and goes on with the work.
QEMU repeats the request until it gets the result. Meanwhile writes wait here, as they would have
waited for the lock.

Always holds:
- Only a caller that is known to repeat its request gets EINTR (qemu_callers.py).
- A disk has at most one abandoned request. QEMU's other such requests get EINTR without beginning.
- No write or copy begins while abandoned work runs. So a discard never lands on later data, and
  writes cannot keep a flush from ending.
- A repeat succeeds only if no other change of the disk has ended since the work began (I1).
  Otherwise the work is done again.
- The error of an abandoned flush is in the journal until its file has been told.
Source: Linux 6.12. In fs/fuse/file.c, fuse_fsync and fuse_file_fallocate hold the inode's lock, and
    fuse_direct_write_iter takes it whatever IOCB_NOWAIT says. io_uring/rw.c (io_write) calls that
    in the submitting thread.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import trio

from sheepfs.mount.handles import Handle, Handles
from sheepfs.mount.protocol import Fallocate
from sheepfs.mount.qemu_callers import QemuCallers
from sheepfs.mount.replies import Answer, Replies
from sheepfs.runtime import poller

TICK_S = 0.05
"""One timer serves all requests, so that a quick one sets none of its own."""
SLOW_TICKS = 2
"""A request is abandoned at this tick of its life."""
KEEP_TICKS = 3
"""For so long, writes wait for the repeat that fetches a result. It may never come."""
REPEAT_WAIT_S = 0.05
"""How long repeats wait for the result. QEMU repeats at once, and would keep the mount busy."""
HURRY_S = 0.1
"""No repeat waits for this long after a write: QEMU may have more, and each needs the lock."""


@dataclass(eq=False, slots=True)
class Request:
    """A request during which the kernel holds the file's lock.

    Attributes:
        thread: the id of the thread that asks.
        zeroing: the arguments of a discard or zeroing; None for a flush.
        work: carries it out, and calls its argument with the errno or 0.
        changes: what `Holder.changes` is after the work, if nothing else changes the disk.
    """

    unique: int
    thread: int
    handle: Handle
    zeroing: Fallocate | None
    work: Callable[[Request, Answer], None]
    changes: int = 0
    is_abandoned: bool = False

    @property
    def what(self) -> tuple[int, Fallocate | None]:
        """What a repeat has in common with it."""
        return self.handle.fh, self.zeroing


@dataclass(eq=False)
class _Stall:
    """A disk with an abandoned request.

    Attributes:
        code: the errno or 0 that the work has ended with; None while it runs.
        ticks: since then.
        held: starts the changes that wait, in their order.
        repeated: the requests that QEMU is repeating.
        hurry_until: see `HURRY_S`.
    """

    request: Request
    code: int | None = None
    ticks: int = 0
    ended: trio.Event = field(default_factory=trio.Event)
    held: list[Callable[[], None]] = field(default_factory=list)
    repeated: set[tuple[int, Fallocate | None]] = field(default_factory=set)
    hurry_until: float = -math.inf


class StalledRequests:
    """Runs flushes, discards and zeroings, and abandons the slow ones of QEMU.

    Args:
        callers: None: no request is ever abandoned.

    Attributes:
        stalls: by VDI. A change of such a disk must begin through `hold`.
    """

    def __init__(
        self, replies: Replies, handles: Handles, nursery: trio.Nursery, callers: QemuCallers | None
    ) -> None:
        self.stalls: dict[int, _Stall] = {}
        self._replies = replies
        self._handles = handles
        self._nursery = nursery
        self._callers = callers
        self._poller = poller.current()
        self._now = trio.lowlevel.current_clock().current_time
        self._ages: dict[Request, int] = {}
        """Requests that run and may yet be abandoned -> their age in ticks."""
        self.late: set[int] = set()
        """Open files whose repeat came too late for its result. Their next request is not
        abandoned, or it might never end: a synchronous write that is held keeps repeats out."""
        self._is_ticking = False

    def run(self, request: Request, ticks: int = 0) -> None:
        """Carry out a request, or take it as a repeat; either way it gets one reply.

        Args:
            ticks: how long it has already waited in the commit lane.
        """
        if request.handle.node.id in self.stalls:
            self._nursery.start_soon(self._run_in_stall, request)
        else:
            self._begin(request, min(ticks, SLOW_TICKS - 1))

    def hold(self, vdi: int, start: Callable[[], None]) -> None:
        """Call `start` as soon as the disk has no abandoned request."""
        if stall := self.stalls.get(vdi):
            stall.held.append(start)
            stall.hurry_until = self._now() + HURRY_S
        else:
            start()

    def release(self, fh: int) -> None:
        """A file was closed, so nobody will repeat its request."""
        self.late.discard(fh)
        if self._callers:
            self._callers.forget(fh)
        for stall in self.stalls.values():
            if stall.request.handle.fh == fh:
                self._handles.interrupts.end(stall.request.unique)

    # -- the work -------------------------------------------------------------------------------

    def _begin(self, request: Request, ticks: int = 0) -> None:
        handle = request.handle
        request.changes = handle.node.holder.changes + (request.zeroing is not None)
        if handle.fh in self.late:
            self.late.remove(handle.fh)
        elif self._callers:
            self._ages[request] = ticks
            if not self._is_ticking:
                self._tick_later()
        request.work(request, partial(self._ended, request))

    def _ended(self, request: Request, code: int) -> bool:
        """Take the result of a request's work; return whether its program got it."""
        if request.is_abandoned:
            self._keep_result(self.stalls[request.handle.node.id], code)
            return False
        is_told = self._replies.fail(request.unique, code)
        self._ages.pop(request, None)
        stall = self.stalls.get(request.handle.node.id)
        if stall and stall.request is request:
            self._end(stall)
        return is_told

    def _keep_result(self, stall: _Stall, code: int) -> None:
        if self._nursery.cancel_scope.cancel_called:
            return  # The files are the next process's, which does the work again.
        if code not in (0, errno.EINTR) and stall.request.zeroing is None:
            self._handles.holds.keep_error(stall.request.handle.fh, code)
        stall.code = code
        stall.ended.set()

    def _end(self, stall: _Stall) -> None:
        del self.stalls[stall.request.handle.node.id]
        stall.ended.set()
        for start in stall.held:
            start()

    # -- abandoning -----------------------------------------------------------------------------

    def _tick_later(self) -> None:
        self._is_ticking = True
        if self._poller:
            self._poller.call_later(TICK_S, self._tick)
        else:
            with suppress(RuntimeError):  # The nursery is closed: the program is ending.
                self._nursery.start_soon(self._sleep_and_tick)

    async def _sleep_and_tick(self) -> None:
        await trio.sleep(TICK_S)
        self._tick()

    def _tick(self) -> None:
        if self._nursery.cancel_scope.cancel_called:
            return
        for request in self._ages:
            self._ages[request] += 1
            if self._ages[request] == SLOW_TICKS:
                with suppress(RuntimeError):
                    self._nursery.start_soon(self._abandon, request)
        for stall in list(self.stalls.values()):
            stall.ticks += stall.code is not None
            if stall.ticks == KEEP_TICKS:
                if stall.request.handle.fh in self._handles.by_fh:
                    self.late.add(stall.request.handle.fh)
                self._end(stall)
        self._is_ticking = False
        if self._ages or self.stalls:
            self._tick_later()

    async def _abandon(self, request: Request) -> None:
        is_repeated = await self._is_repeated(request)
        while is_repeated and request in self._ages and not self._repeats_surely(request):  # noqa: ASYNC110
            await trio.sleep(TICK_S)
        is_running = self._ages.pop(request, None) is not None
        if is_repeated and is_running:
            stall = self.stalls.setdefault(request.handle.node.id, _Stall(request))
            if stall.request is request:
                request.is_abandoned = True
                self._replies.fail(request.unique, errno.EINTR)
                if not self._is_ticking:
                    self._tick_later()

    async def _is_repeated(self, request: Request) -> bool:
        handle, is_flush = request.handle, request.zeroing is None
        return self._callers is not None and await self._callers.repeats(
            request.thread, handle.fh, handle.node.id, is_flush=is_flush
        )

    def _repeats_surely(self, request: Request) -> bool:
        """Return whether QEMU would repeat a request even if the guest asked for nothing more.

        If a flush's EINTR arrives while QEMU submits, the repeat only leaves when the next request
        begins or ends. So a flush gets EINTR only for a write that waits, here or for the lock.

        Source: QEMU 7.2.0, block/io_uring.c (the end of ioq_submit). 10.0.13 repeats at once.
        """
        assert self._callers is not None
        return request.zeroing is not None or self._callers.is_submitter_blocked(request.thread)

    # -- repeats --------------------------------------------------------------------------------

    async def _run_in_stall(self, request: Request) -> None:
        vdi, is_repeated = request.handle.node.id, await self._is_repeated(request)
        while is_repeated and (stall := self.stalls.get(vdi)):
            stall.repeated.add(request.what)
            if self._now() >= stall.hurry_until:
                # Many of QEMU's threads may queue for the lock, and a write waits behind them all.
                with trio.move_on_after(REPEAT_WAIT_S / len(stall.repeated)):
                    await stall.ended.wait()
            if self.stalls.get(vdi) is not stall:
                continue
            if stall.code is not None and request.what == stall.request.what:
                self._fetch(stall, stall.code, request)
                return
            if stall.held or self._repeats_surely(request):
                self._replies.fail(request.unique, errno.EINTR)
                return
            if stall.code is not None:
                self._end(stall)
        self._begin(request)

    def _fetch(self, stall: _Stall, code: int, repeat: Request) -> None:
        """Give a repeat the result of the abandoned work, unless that is outdated."""
        if not code and repeat.handle.node.holder.changes != stall.request.changes:
            # Only changes that began before the stall can have ended, so this comes to an end.
            self.stalls[repeat.handle.node.id] = _Stall(repeat, held=stall.held)
            self._begin(repeat)
            return
        is_kept = code not in (0, errno.EINTR) and repeat.zeroing is None
        # In this order: a kill in between repeats the error, and never hides it.
        if self._replies.fail(repeat.unique, code) and is_kept:
            self._handles.holds.forget_error(repeat.handle.fh)
        self._end(stall)
