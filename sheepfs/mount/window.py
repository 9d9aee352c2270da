"""A limit on the bytes that one disk's large requests have in flight.

All disks of a mount share one connection to each node, and a connection is first in, first out.
Without a limit, every disk would wait behind the whole queue of one that streams.

Always holds:
- Requests start in the order in which they came.
- Less than `WINDOW_BYTES` plus one request is in flight.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TypeVarTuple

WINDOW_BYTES = 8 << 20
LARGE = 32 << 10
"""Requests of more bytes pass through a window. Smaller ones would gain less than it costs."""

_Result = TypeVarTuple("_Result")


class Window:
    """Starts the large reads, or the large writes, of one disk as earlier ones finish."""

    def __init__(self) -> None:
        self._in_flight_bytes = 0
        self._waiting: deque[Callable[[], None]] = deque()
        self._is_starting = False

    def submit(
        self,
        size_bytes: int,
        start: Callable[[Callable[[*_Result], None]], None],
        done: Callable[[*_Result], None],
    ) -> None:
        """Call `start` when there is room, with a callback that it must call in place of `done`."""

        def begin() -> None:
            self._in_flight_bytes += size_bytes
            start(finished)

        def finished(*result: *_Result) -> None:
            self._in_flight_bytes -= size_bytes
            done(*result)
            self._start_waiting()

        self._waiting.append(begin)
        self._start_waiting()

    def _start_waiting(self) -> None:
        if self._is_starting:
            return  # A long queue of requests that fail at once must not recurse.
        self._is_starting = True
        try:
            while self._waiting and self._in_flight_bytes < WINDOW_BYTES:
                self._waiting.popleft()()
        finally:
            self._is_starting = False
