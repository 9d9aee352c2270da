"""Pauses that are too short to count as a failure, summed over minutes. Pure."""

from __future__ import annotations

from collections import deque
from itertools import pairwise
from math import inf
from typing import NamedTuple

WINDOW_S = 300.0
RECURRING_COUNT, RECURRING_S = 3, 5.0
"""So many pauses within the window, of so many seconds in all, are no accident."""
CALM_S = 30.0
"""Pauses have ended after three of their mean gaps without one, and after this at the earliest."""


class Pauses(NamedTuple):
    """The pauses of one drive or link within the last `WINDOW_S`.

    Attributes:
        recur: there were enough to tell the operator, and they have not ended.
        next_within_s: how soon another pause would come at their rhythm; 0 if it is overdue.
    """

    times: int = 0
    seconds: float = 0.0
    recur: bool = False
    next_within_s: float = 0.0


class PauseLog:
    """Collects pauses that do not overlap. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._spans: deque[tuple[float, float]] = deque()
        self._recur_until = self._next_by = -inf

    def add(self, seconds: float, now: float) -> None:
        """Note a pause that has just ended."""
        self._spans.append((now - seconds, now))
        found = self.summary(now)
        # Less is needed to go on than to begin, or an alert would come and go.
        least_s = RECURRING_S / 2 if found.recur else RECURRING_S
        if found.times >= RECURRING_COUNT and found.seconds >= least_s:
            gaps = sorted(later - end for (_, end), (_, later) in pairwise(self._spans))
            self._recur_until = now + max(CALM_S, 3 * sum(gaps) / len(gaps))
            self._next_by = now + 2 * gaps[len(gaps) // 2]

    def summary(self, now: float) -> Pauses:
        """Sum up the window that ends now."""
        while self._spans and self._spans[0][1] < now - WINDOW_S:
            self._spans.popleft()
        return Pauses(
            times=len(self._spans),
            seconds=round(sum(end - start for start, end in self._spans), 1),
            recur=now < self._recur_until and len(self._spans) > 1,
            next_within_s=round(max(self._next_by - now, 0.0), 1),
        )
