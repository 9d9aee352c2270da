"""The recovery throttle: full speed while clients are idle, else adapted to their latency.

Pure. Always holds:
- The operators' limit is never exceeded by more than one object.
- While clients send requests and the event loop lags, the rate falls, but never below `FLOOR`.
  While the loop keeps up, the rate rises.
- Without requests for `IDLE_S` there is no limit but the operators'.
"""

from __future__ import annotations

FLOOR = float(8 << 20)
START = float(16 << 20)
CEILING = float(2 << 30)
"""Bytes per second: the minimum, the initial rate under client load, and practically unlimited."""
IDLE_S = 0.5
LATE_S = 0.001
"""An event loop that lags by more makes clients wait."""
LESS = 0.7
"""Factor on the rate after a sample in which the loop lagged."""
MORE_PER_S = 2.0
"""Factor on the rate for each second without lag."""


class Pace:
    """The rate of one direction of one node. Times are seconds on one clock.

    `limit`: bytes per second that operators allow; 0 for any.
    """

    def __init__(self, now: float, limit: float = 0) -> None:
        self.limit = limit
        self._rate = START
        self._owed = 0.0
        """Bytes let through that the rate has not paid for yet."""
        self._looked = self._requested = self._paid = now

    @property
    def rate(self) -> float:
        """Bytes per second let through now."""
        return min(self._rate, self.limit) if self.limit else self._rate

    @property
    def yields(self) -> bool:
        """Whether recovery is being throttled in favour of clients."""
        return self._rate < CEILING

    def observe(self, now: float, requests: int, late_s: float) -> None:
        """Adjust the rate by the client requests and the loop's lag since the last sample."""
        self._pay(now)
        elapsed = now - self._looked
        self._looked = now
        if requests:
            if now - self._requested >= IDLE_S:
                self._rate = START
            self._requested = now
        if now - self._requested >= IDLE_S:
            self._rate = CEILING
        elif late_s > LATE_S:
            self._rate = max(FLOOR, self._rate * LESS)
        else:
            self._rate = min(CEILING, self._rate * MORE_PER_S ** min(elapsed, 1.0))

    def take(self, now: float, size_bytes: int) -> float:
        """Admit `size_bytes` and return 0, or return the seconds to wait first."""
        self._pay(now)
        if self._owed >= 1:
            return self._owed / self.rate
        self._owed += size_bytes
        return 0.0

    def give_back(self, size_bytes: int) -> None:
        """Refund bytes that were admitted but not transferred."""
        self._owed -= size_bytes

    def _pay(self, now: float) -> None:
        self._owed = max(0.0, self._owed - self.rate * (now - self._paid))
        self._paid = now
