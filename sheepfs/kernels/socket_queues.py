"""Threads that send or receive for many sockets. The twin of socket_queues.c.

Always holds:
- The parts of a queue move in their order, and one thread at a time serves a queue.
- No thread waits for one socket. All wait in one epoll, so a stalled peer holds up no other.
- Once `Queue.close` has returned, no thread uses the descriptor, so its number may be reused.
"""

from __future__ import annotations

import errno
import logging
import os
import select
from collections import deque
from collections.abc import Callable
from threading import Lock
from typing import TypeAlias

from sheepfs.core.wire import Buffer

log = logging.getLogger(__name__)


class Deferred:
    """A part that a thread makes when all earlier parts have moved.

    `make` returns the buffers that take its place, which have `size_bytes` together.
    """

    __slots__ = ("_make", "_size_bytes")

    def __init__(self, size_bytes: int, make: Callable[[], tuple[Buffer, ...]]) -> None:
        self._size_bytes = size_bytes
        self._make = make

    def __len__(self) -> int:
        return self._size_bytes

    def __call__(self) -> tuple[Buffer, ...]:
        return self._make()


Part: TypeAlias = Buffer | Deferred


class Queue:
    """The buffers that are to be sent on one socket, or filled from it. One thread owns it."""

    def __init__(
        self, epoll: select.epoll, receives: bool, fd: int, on_failure: Callable[[int], None],
        on_close: Callable[[int], object],
    ) -> None:  # fmt: skip
        self._epoll, self._fd = epoll, fd
        self._move = os.readv if receives else os.writev
        self._events = (select.EPOLLIN if receives else select.EPOLLOUT) | select.EPOLLONESHOT
        self._on_failure, self._on_close = on_failure, on_close
        self._lock = Lock()
        self._parts: deque[Part] = deque()
        self._left_bytes = 0
        self._is_served = self._is_closed = False

    def put(self, *parts: Part) -> int:
        """Add parts, unless it is closed, and `collect`. They are in use until they have moved."""
        with self._lock:
            if parts and not self._is_closed:
                if not (self._parts or self._is_served):
                    self._epoll.modify(self._fd, self._events)
                self._parts += parts
                self._left_bytes += sum(map(len, parts))
        return self.collect()

    def collect(self) -> int:
        """Let go of the parts that have moved, and return how many bytes are left.

        If that is 0, the owner may use the socket itself until the next `put`. The compiled threads
        receive in long steps, so a few bytes that have arrived may count only in the next call.
        """
        return 0 if self._is_closed else self._left_bytes

    def close(self) -> None:
        """Drop what is left. Call it before the socket is closed. Idempotent."""
        with self._lock:
            if not self._is_closed:
                self._is_closed = True
                self._parts.clear()
                self._epoll.unregister(self._fd)
                self._on_close(self._fd)

    def serve(self) -> None:
        """Give the queue one turn, in a thread of its pool."""
        with self._lock:
            if self._is_served or not self._parts:
                return
            self._is_served = True
        try:
            self._take_turn()
        except OSError as error:
            self._on_failure(error.errno or 0)
        except Exception:
            log.exception("a deferred part could not be made")
            self._on_failure(errno.EIO)

    def _take_turn(self) -> None:
        has_moved = False
        while True:
            with self._lock:
                # A part without bytes must not wait for the socket, which may never be ready again.
                if not self._parts or (has_moved and len(self._parts[0])):
                    self._is_served = False
                    if self._parts:
                        self._epoll.modify(self._fd, self._events)
                    return
                if not isinstance(part := self._parts.popleft(), Deferred):
                    self._move_bytes(memoryview(part))
                    has_moved = True
                    continue
            made = part()
            with self._lock:
                if not self._is_closed:
                    self._parts.extendleft(reversed(made))
                    self._left_bytes += sum(map(len, made)) - len(part)

    def _move_bytes(self, part: memoryview) -> None:
        try:
            moved = self._move(self._fd, [part]) if part else 0
            if part and not moved:
                raise OSError(0, "the stream has ended")
        except BlockingIOError:
            moved = 0
        self._left_bytes -= moved
        if moved < len(part):
            self._parts.appendleft(part[moved:])


class Pool:
    """Queues of one direction, and what their threads share. Raises OSError."""

    def __init__(self, receives: bool, /) -> None:
        self._receives = receives
        self._epoll = select.epoll()
        self._queues: dict[int, Queue] = {}

    def open(self, fd: int, on_failure: Callable[[int], None], /) -> Queue:
        """Return the queue of a socket that does not block. Raises OSError.

        Args:
            on_failure: called in a thread with an errno, or with 0 at the end of the stream.
                Nothing moves after that.
        """
        self._epoll.register(fd, select.EPOLLONESHOT)
        self._queues[fd] = Queue(self._epoll, self._receives, fd, on_failure, self._queues.pop)
        return self._queues[fd]

    def work(self) -> None:
        """Serve queues for ever. Each thread of the pool calls it."""
        while True:
            for fd, _ in self._epoll.poll(-1, 1):
                if queue := self._queues.get(fd):
                    queue.serve()


def allocate(size_bytes: int, /) -> bytearray:
    """Return a buffer whose pages are all mapped. Its content is undefined, to save clearing it."""
    return bytearray(size_bytes)
