"""A trio loop in a background thread, on which other threads make blocking calls.

Always holds:
- A caller that is interrupted (Ctrl-C) cancels its call and waits until that has cleaned up. A
  second interrupt ends the wait; the cleanup goes on in the background.
- No call waits for a loop that has ended, or that a fork left behind.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Generic, TypeVar

import trio

from sheepfs.core.errors import ClosedError, UsageError
from sheepfs.runtime.tasks import first_error

_T = TypeVar("_T")
_Held = TypeVar("_Held")
_SIGNAL_POLL_S = 0.25


def _wait_any(*futures: Future[Any]) -> None:
    # In turns: a signal that arrives just before a thread blocks does not wake it.
    while not wait(futures, _SIGNAL_POLL_S, FIRST_COMPLETED).done:
        pass


class LoopThread:
    """Runs until `close`. It is a daemon thread, or Python would never get to `atexit`."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._started: Future[tuple[trio.lowlevel.TrioToken, trio.Nursery]] = Future()
        self._thread = threading.Thread(target=trio.run, args=[self._main], name="sheepfs")
        self._thread.daemon = True
        self._thread.start()
        self._token, self._nursery = self._started.result()

    async def _main(self) -> None:
        async with trio.open_nursery() as nursery:
            self._started.set_result((trio.lowlevel.current_trio_token(), nursery))
            await trio.sleep_forever()

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the one that runs the loop."""
        return os.getpid() != self._pid

    def call(self, work: Callable[[], Awaitable[_T]]) -> _T:
        """Run `work` on the loop, and return or raise what it does. Raises ClosedError."""
        result: Future[_T] = Future()
        self.run_until(work, result, result)
        return result.result()

    def run_until(
        self, work: Callable[[], Awaitable[_T]], result: Future[_T], until: Future[Any]
    ) -> None:
        """Begin `work`, and wait for `until` or for its `result`. Raises ClosedError."""
        scope = trio.CancelScope()
        try:
            # Within the `try`: the work may be running before this thread returns from `_start`.
            self._start(work, scope, result)
            _wait_any(until, result)
        except BaseException:
            if not result.cancel():
                self.soon(scope.cancel)
                _wait_any(result)
            raise

    def _start(
        self, work: Callable[[], Awaitable[_T]], scope: trio.CancelScope, result: Future[_T]
    ) -> None:
        if self.is_inherited:
            raise ClosedError("a connection does not survive fork(): start workers with `spawn`")
        if threading.current_thread() is self._thread:
            raise UsageError("a blocking call was made from the connection's own thread")
        closed = ClosedError("the connection is closed")

        async def task() -> None:
            try:
                with scope:
                    result.set_result(await work())
            except Exception as error:
                result.set_exception(first_error(error))
            finally:
                if not result.done():
                    result.set_exception(closed)

        def begin() -> None:
            if not result.set_running_or_notify_cancel():
                return
            try:
                self._nursery.start_soon(task)
            except RuntimeError:
                result.set_exception(closed)

        try:
            self._token.run_sync_soon(begin)
        except trio.RunFinishedError:
            raise closed from None

    def soon(self, function: Callable[[], object]) -> None:
        """Have the loop call a function, unless it has ended."""
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(function)

    def close(self) -> None:
        """Cancel all that runs, and wait for the thread."""
        self.soon(self._nursery.cancel_scope.cancel)
        self._thread.join()


class Entered(Generic[_Held]):
    """An async context manager that stays entered between calls, in a task of its own.

    Attributes:
        value: what it yielded.
    """

    def __init__(
        self, loop: LoopThread, manager: Callable[[], AbstractAsyncContextManager[_Held]]
    ) -> None:
        self._loop = loop
        self._leave = trio.Event()
        self._calls: set[trio.CancelScope] = set()
        self._idle = trio.lowlevel.ParkingLot()
        self._is_inside = False
        entered: Future[_Held] = Future()

        async def hold() -> None:
            async with manager() as value:
                self._is_inside = True
                try:
                    entered.set_result(value)
                    await self._leave.wait()
                finally:
                    await self._end_calls()

        self._ended: Future[None] = Future()
        loop.run_until(hold, self._ended, entered)
        if not entered.done():
            self._ended.result()
        self.value = entered.result()

    async def _end_calls(self) -> None:
        self._is_inside = False
        for scope in self._calls:
            scope.cancel()
        with trio.CancelScope(shield=True):
            while self._calls:
                await self._idle.park()

    def call(self, work: Callable[[_Held], Awaitable[_T]]) -> _T:
        """Run `work` with the value. Raises ClosedError: the block was left, or is meanwhile."""

        async def inside() -> _T:
            if self._is_inside:
                with trio.CancelScope() as scope:
                    self._calls.add(scope)
                    try:
                        return await work(self.value)
                    finally:
                        self._calls.discard(scope)
                        self._idle.unpark_all()
            raise ClosedError("the connection is closed")

        return self._loop.call(inside)

    def leave(self) -> None:
        """Cancel the calls in progress and leave the block; raises what that raises."""
        self._loop.soon(self._leave.set)
        _wait_any(self._ended)
        self._ended.result()
