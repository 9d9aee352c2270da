"""A timeout that grows while a peer is too slow for it.

An overloaded peer needs longer than usual for each attempt. With a fixed timeout none would ever
finish, and the repeated attempts would add to the overload.

Always holds: the timeout grows only after it has expired, so the first failure is noticed as early
as without backoff.
"""

from __future__ import annotations

import math

import trio

LONGEST_S = 16.0
"""After a longer wait, TCP's own backoff would delay the first answer of a repaired link."""
FORGOTTEN_S = 2 * LONGEST_S


class Backoff:
    """Doubles when it expires, and halves with each quick answer."""

    def __init__(self, shortest_s: float) -> None:
        self._shortest_s = self._timeout_s = shortest_s
        self._used = -math.inf

    @property
    def timeout_s(self) -> float:
        """How long the next attempt may take."""
        is_current = trio.current_time() < self._used + FORGOTTEN_S
        return self._timeout_s if is_current else self._shortest_s

    def expired(self) -> None:
        """Note that an attempt has run out of time."""
        self._set(min(2 * self.timeout_s, LONGEST_S))

    def answered(self, took_s: float) -> None:
        """Note that an attempt has succeeded."""
        timeout_s = self.timeout_s
        self._set(timeout_s / 2 if 8 * took_s < timeout_s else timeout_s)

    def reset(self) -> None:
        """Return to the shortest timeout: the peer is not slow, but gone."""
        self._set(self._shortest_s)

    def _set(self, timeout_s: float) -> None:
        self._timeout_s, self._used = max(timeout_s, self._shortest_s), trio.current_time()
