"""Turns a process's read lane on while it carries reads, and off while it would only cost time.

Each run that ends costs a few Python calls. A process that mostly writes, or reads in other ways,
would pay them for every request.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic

from sheepfs.runtime.poller import Poller, Wait

RUNS_PER_REPLY = 4
"""Each reply that the lane carries pays for so many runs."""
FIRST_CREDIT = 48
"""Enough runs for a disk that was idle to renew its read lease first."""
MOST_CREDIT = 256
REST_S = 0.1
"""How long the lane stays off once its credit is used up."""


class LaneSwitch:
    """Lets `wait` replace the poller's own wait. `on_off` is called when that ends."""

    def __init__(self, poller: Poller, wait: Wait, on_off: Callable[[], None]) -> None:
        self.is_on = False
        self._poller = poller
        self._wait = wait
        self._on_off = on_off
        self._credit = 0
        self._rests_until = 0.0

    def turn_on(self) -> None:
        """Try the lane, because Python has met a read. Does nothing while the lane rests."""
        if not self.is_on and monotonic() >= self._rests_until:
            self.is_on = self._poller.replace_wait(self._poller.epoll.poll, self._wait)
            self._credit = FIRST_CREDIT

    def count_run(self, replies: int) -> None:
        """Note how many replies a run has carried."""
        self._credit = min(self._credit + replies * RUNS_PER_REPLY, MOST_CREDIT) - 1
        if self._credit <= 0:
            self.turn_off(REST_S)

    def turn_off(self, rest_s: float) -> None:
        """Leave everything to Python, including the reads that are in flight."""
        self._rests_until = monotonic() + rest_s
        if self.is_on:
            self.is_on = False
            self._poller.replace_wait(self._wait, self._poller.epoll.poll)
            self._on_off()
