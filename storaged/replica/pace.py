"""The operators' limit on recovery, in bytes per second. Pure.

Always holds: the limit is never exceeded by more than one object.
"""

from __future__ import annotations

from math import inf


class Bandwidth:
    """Admits bytes at a rate that may change."""

    def __init__(self) -> None:
        self._owed = 0.0
        self._paid_at = -inf

    def take(self, now: float, size_bytes: int, limit: float) -> float:
        """Admit `size_bytes` and return 0, or the seconds to wait first. `limit` 0 is none."""
        self._owed = max(0.0, self._owed - limit * (now - self._paid_at)) if limit else 0.0
        self._paid_at = now
        if self._owed >= 1:
            return self._owed / limit
        self._owed += size_bytes
        return 0.0

    def give_back(self, size_bytes: int) -> None:
        """Refund bytes that were admitted but not transferred."""
        self._owed -= size_bytes
