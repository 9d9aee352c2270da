"""Requests interrupted by a signal: no work continues after a program was told EINTR.

Otherwise a truncation could cut off what the program has written since.

Always holds:
- If a task is working on a request, EINTR is returned only after that work has stopped.
"""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager

import trio

_LARGEST = (1 << 31) - 1
"""The largest process id; they are signed 32-bit numbers."""


class _Work:
    """What a task does, or will do, for one request."""

    __slots__ = ("has_begun", "number", "scope", "thread")

    def __init__(self, number: int, thread: int) -> None:
        self.number = number
        self.thread = thread
        self.scope = trio.CancelScope()
        self.has_begun = False


class Interrupts:
    """The requests that tasks work on.

    Each gets a number of our own, since libfuse does not pass the kernel's to its handlers. The
    number travels in the process id field, which they do get and do not need.
    """

    def __init__(self) -> None:
        self._by_request: dict[int, _Work] = {}
        self._by_number: dict[int, _Work] = {}
        self._numbers = itertools.count(1)

    def expect(self, request: int, thread: int = 0) -> int:
        """Assign a number to a request that a task will work on, until `forget`."""
        number = next(self._numbers) & _LARGEST
        self._by_request[request] = self._by_number[number] = _Work(number, thread)
        return number

    def thread_of(self, number: int) -> int:
        """Return the thread whose id a request's number has replaced; 0 if it is not known."""
        work = self._by_number.get(number)
        return work.thread if work else 0

    def forget(self, request: int) -> None:
        """The request has its answer."""
        work = self._by_request.pop(request, None)
        if work is not None:
            del self._by_number[work.number]

    @contextmanager
    def ending(self, number: int) -> Iterator[None]:
        """Work on a request in the block. Raises OSError (EINTR) if `end` is called meanwhile.

        Handlers call each other: the first one's block is what counts.
        """
        work = self._by_number.get(number)
        if work is None or work.has_begun:
            yield
            return
        work.has_begun = True
        with work.scope:
            yield
        if work.scope.cancelled_caught:
            raise OSError(errno.EINTR, os.strerror(errno.EINTR))

    def end(self, request: int) -> bool:
        """End the work on a request, or keep it from beginning.

        Returns:
            Whether a task is about to answer it.
        """
        work = self._by_request.get(request)
        if work is None:
            return False
        work.scope.cancel()
        return work.has_begun
