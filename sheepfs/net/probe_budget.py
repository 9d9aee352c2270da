"""The budget of probes: what one observer may send, and what one node takes from all mounts. Pure.

Always holds:
- A suspect is probed at the full pace or not at all: old samples would prolong a short spell.
- Suspicions that no writer shares never use the budget of those that one does.
- The suspect that holds writers up most is always probed, so their waits stay bounded.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from math import inf
from typing import NamedTuple

URGENT_BURST, URGENT_PER_S = 600, 2.0
"""In requests. The burst is 12 s of a prober's full probes of one suspect and its peers."""
ROUTINE_BURST, ROUTINE_PER_S = 150, 1.0
SICK_PER_S = 16.0
"""For watching nodes that are out already, which may go on for days."""
SUSPECTED_S = 10.0
"""How long a node is probed after the last sign of trouble, ..."""
FOCUSED_S = 3.0
"""... and how long once the budget is spent."""
FOCUS_BONUS = 1.25
"""Suspects that took turns would never collect enough samples."""
PACED_PER_S = 50.0
MAX_PAUSE_S = 60.0


class Effort(IntEnum):
    """Why a node is probed. If there are several reasons, the highest counts."""

    NONE = 0
    SICK = 1
    ROUTINE = 2
    """No writer waits for the suspect: short probes, while their budget lasts."""
    FOCUSED = 3
    """The budget of urgent probes is spent: short probes."""
    URGENT = 4


class Harm(NamedTuple):
    """When a node last held a writer up, and for how long."""

    at: float = -inf
    wait_s: float = 0.0


class _Bucket:
    """A token bucket. Once empty, it stays shut until it has enough for a verdict."""

    def __init__(self, burst: float, per_s: float) -> None:
        self.tokens = self._burst = burst
        self._per_s = per_s
        self._filled = -inf
        self._is_open = True

    def is_open(self, now: float) -> bool:
        self.tokens = min(self.tokens + (now - self._filled) * self._per_s, self._burst)
        self._filled = now
        self._is_open = self.tokens > (0 if self._is_open else 0.75 * self._burst)
        return self._is_open


class Budget:
    """One observer's. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._buckets = {
            Effort.URGENT: _Bucket(URGENT_BURST, URGENT_PER_S),
            Effort.ROUTINE: _Bucket(ROUTINE_BURST, ROUTINE_PER_S),
        }
        self._focus = 0

    def spend(self, effort: Effort) -> None:
        """Pay for one request."""
        if bucket := self._buckets.get(effort):
            bucket.tokens -= 1

    def share(self, suspects: Mapping[int, Harm], now: float) -> dict[int, Effort]:
        """Return what each suspect gets until the next look."""
        routine = Effort.ROUTINE if self._buckets[Effort.ROUTINE].is_open(now) else Effort.NONE
        efforts = dict.fromkeys(suspects, routine)
        if self._buckets[Effort.URGENT].is_open(now):
            urgent = [node for node, harm in suspects.items() if now - harm.at < SUSPECTED_S]
            return efforts | dict.fromkeys(urgent, Effort.URGENT)
        waits = [
            (harm.wait_s * (FOCUS_BONUS if node == self._focus else 1), node)
            for node, harm in suspects.items()
            if now - harm.at < FOCUSED_S
        ]
        if waits:
            _, self._focus = max(waits)
            efforts[self._focus] = Effort.FOCUSED
        return efforts


class Turns:
    """One node's: it tells each mount when to probe next, so that all share `PACED_PER_S`."""

    def __init__(self) -> None:
        self._last = -inf

    def pause_s(self, now: float) -> float:
        """Take the next free turn; return how far away it is."""
        self._last = min(max(self._last + 1 / PACED_PER_S, now), now + MAX_PAUSE_S)
        return self._last - now
