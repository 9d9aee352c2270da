"""Requests to a target on behalf of many readers, and a cache of their results.

Always holds:
- Results take at most the cache's size. Those that were used least recently go first.
- Readers who want the same thing at the same time share one request.
- No reader waits for a request for longer than the timeout. The request itself goes on, because its
  thread cannot be stopped. It keeps its slot, so a hung share ties up only a few threads. A request
  to S3 ends by the store's own timeouts, and one to a share when the share is back.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from copy import copy
from dataclasses import dataclass, field
from math import inf
from typing import Any, Generic, TypeVar

import trio

from sheepfs.core.errors import SheepError, UnreachableError

_T = TypeVar("_T")
REQUESTS_IN_FLIGHT = 16
RETRY_AFTER_S = 3.0
"""How long a failure is remembered. The kernel repeats a failed read at once, page by page."""
_OVERHEAD_BYTES = 1024
"""What an entry takes beside its result."""


@dataclass(slots=True)
class Fetch(Generic[_T]):
    """One request. Once it is done, it has either a result or an error."""

    done: trio.Event = field(default_factory=trio.Event)
    result: _T | None = None
    error: SheepError | None = None
    size_bytes: int = _OVERHEAD_BYTES
    awaited_since: float = inf
    expires: float = inf


class FetchCache:
    """Runs requests in a nursery, and keeps their results by key."""

    def __init__(self, nursery: trio.Nursery, limit_bytes: int, timeout_s: float) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self._nursery = nursery
        self._timeout_s = timeout_s
        self._slots = trio.Semaphore(REQUESTS_IN_FLIGHT)
        self._running: dict[Hashable, Fetch[Any]] = {}
        self._finished: OrderedDict[Hashable, Fetch[Any]] = OrderedDict()
        self._last_answer = -inf
        self._lost_until = -inf

    def start(
        self, key: Hashable, request: Callable[[], Awaitable[_T]], size_of: Callable[[_T], int]
    ) -> Fetch[_T]:
        """Return the fetch of a key, and begin it unless it is cached or running."""
        if cached := self._finished.get(key):
            if trio.current_time() < cached.expires:
                self._finished.move_to_end(key)
                return cached
            self._drop(key)
        if key not in self._running:
            self._running[key] = Fetch()
            self._nursery.start_soon(self._run_and_keep, key, request, size_of)
        return self._running[key]

    async def uncached(self, request: Callable[[], Awaitable[_T]]) -> _T:
        """Make a request whose result is not kept. Raises like `wait`."""
        fetch = Fetch[_T]()
        self._nursery.start_soon(self._run, fetch, request)
        return await self.wait(fetch)

    async def wait(self, fetch: Fetch[_T]) -> _T:
        """Return the result of a fetch.

        Raises:
            UnreachableError: it has taken too long.
            SheepError: the request has failed.
        """
        is_pending = fetch.result is None and fetch.error is None
        if is_pending and trio.current_time() >= self._lost_until:
            fetch.awaited_since = min(fetch.awaited_since, trio.current_time())
            with trio.move_on_at(fetch.awaited_since + self._timeout_s):
                await fetch.done.wait()
            if trio.current_time() >= fetch.awaited_since + self._timeout_s:
                self._note_timeout(fetch)
        if fetch.result is None:
            # A copy, or the cached error would keep this reader's data alive by its traceback.
            raise copy(fetch.error) if fetch.error else self._timeout()
        return fetch.result

    def _note_timeout(self, fetch: Fetch[Any]) -> None:
        """Let nobody wait for a while, if the target has answered no other request either.

        The kernel passes on only a few reads at a time. Otherwise, those in its queue would wait
        for one timeout after the other.
        """
        if self._last_answer <= fetch.awaited_since:
            self._lost_until = trio.current_time() + RETRY_AFTER_S

    def _timeout(self) -> UnreachableError:
        return UnreachableError(f"the target has not answered within {self._timeout_s:g} s")

    async def _run(self, fetch: Fetch[_T], request: Callable[[], Awaitable[_T]]) -> None:
        with trio.move_on_after(self._timeout_s) as queueing:
            async with self._slots:
                queueing.deadline = inf
                try:
                    fetch.result = await request()
                    self._last_answer, self._lost_until = trio.current_time(), -inf
                except SheepError as error:
                    # Its traceback and its cause would keep megabytes of damaged data alive.
                    error.__cause__ = error.__context__ = None
                    fetch.error = error.with_traceback(None)
                except Exception as error:  # One bad request must not take a VM's disk away.
                    fetch.error = SheepError(f"unexpected {type(error).__name__}: {error}")
        if queueing.cancelled_caught:
            fetch.error = self._timeout()
        fetch.done.set()

    async def _run_and_keep(
        self, key: Hashable, request: Callable[[], Awaitable[_T]], size_of: Callable[[_T], int]
    ) -> None:
        fetch = self._running[key]
        await self._run(fetch, request)
        if fetch.result is None:
            fetch.expires = trio.current_time() + RETRY_AFTER_S
        else:
            fetch.size_bytes += size_of(fetch.result)
        self._finished[key] = self._running.pop(key)
        self.used_bytes += fetch.size_bytes
        while self.used_bytes > self.limit_bytes:
            self._drop(next(iter(self._finished)))

    def _drop(self, key: Hashable) -> None:
        self.used_bytes -= self._finished.pop(key).size_bytes
