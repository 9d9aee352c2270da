"""When scrubbing may read the next object: gently, but in time for its interval. Pure.

Time is planned by groups and objects, not bytes: the size of shared, packed or sparse data does not
tell how much will be read. What small objects leave of their time goes to the others.
"""

from __future__ import annotations

from math import inf


class Timetable:
    """Of one node. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._due = inf
        self._step_s = 0.0

    def plan(self, now: float, budget_s: float, objects: int) -> None:
        """Spread a group's objects over its time."""
        self._due, self._step_s = now, budget_s / max(1, objects)

    def clear(self) -> None:
        """End the plan."""
        self._due = inf

    def next_at(self, began: float, read_bytes: int, rate: float, is_limit: bool) -> float:
        """Return when the object after one that `began` then may follow."""
        gentle = began + read_bytes / rate
        earliest = gentle if is_limit else began
        # A delay is left to the later groups, rather than made up for at full speed.
        self._due = max(self._due, began - self._step_s) + self._step_s
        return max(earliest, min(gentle, self._due))
