"""Throttling one disk's requests and bytes per second.

Always holds:
- Requests begin in the order in which they came.
- In any interval, no more begin than the limits allow for its length plus `BURST_S`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import trio

BURST_S = 0.05
"""Unused allowance of up to this long may be spent in a burst: timers are no more precise."""
LOOK_AGAIN_S = 1.0
"""A waiting request notices changed limits within this time."""


class Throttle:
    """Lets requests begin when it is their turn.

    Args:
        iops: requests per second; 0: unlimited.
        bandwidth: bytes per second; 0: unlimited.
    """

    def __init__(self, nursery: trio.Nursery, iops: int, bandwidth: int) -> None:
        self._nursery = nursery
        self._now = trio.lowlevel.current_clock().current_time
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()
        self._free_at = 0.0
        """When the next request may begin."""
        self._limits = (0, 0)
        self._request_s = self._byte_s = 0.0
        self.set(iops, bandwidth)

    def set(self, iops: int, bandwidth: int) -> None:
        """Apply these limits from now on."""
        if (iops, bandwidth) == self._limits:
            return
        self._limits = (iops, bandwidth)
        self._request_s = 1 / iops if iops else 0.0
        self._byte_s = 1 / bandwidth if bandwidth else 0.0
        self._free_at = min(self._free_at, trio.current_time())

    @property
    def is_limiting(self) -> bool:
        """Whether requests wait for their turn."""
        return bool(self._waiting)

    def admit(self, size_bytes: int) -> bool:
        """Count a request that may begin now, or return False if it has to wait."""
        now = self._now()
        if self._waiting or self._free_at > now:
            return False
        self._count(size_bytes, now)
        return True

    def begin(self, size_bytes: int, start: Callable[[], None]) -> None:
        """Call `start` when it is its turn, which may be now."""
        if self.admit(size_bytes):
            start()
            return
        self._waiting.append((size_bytes, start))
        if len(self._waiting) == 1:
            self._nursery.start_soon(self._go_on)

    def _count(self, size_bytes: int, now: float) -> None:
        least_s = max(self._request_s, size_bytes * self._byte_s)
        self._free_at = max(self._free_at, now - BURST_S) + least_s

    async def _go_on(self) -> None:
        while self._waiting:
            await trio.sleep_until(min(self._free_at, trio.current_time() + LOOK_AGAIN_S))
            while self._waiting and self._free_at <= trio.current_time():
                size_bytes, start = self._waiting[0]
                self._count(size_bytes, self._now())
                start()
                # Pop last, so that a request that arrives during `start` queues behind it.
                self._waiting.popleft()
