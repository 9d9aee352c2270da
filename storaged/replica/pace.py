"""The arithmetic of throttles: a share of the time, and a limit in bytes per second. Pure.

A share of the time follows the idle rate of any drive, network and processor.

Always holds:
- Work that overlaps is charged once, and only when it ends: what hangs holds up nothing else.
- The operators' limit is never exceeded by more than one object.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

LONGEST_PIECE_S = 1.0
"""A piece that took longer has waited rather than worked."""


class Moment(NamedTuple):
    """A time in seconds, and how many of them clients have used so far."""

    at: float
    clients_s: float


class DutyCycle:
    """Rests between pieces of work, so that they take `share` of the time.

    Attributes:
        free_at: when the next piece may begin.
    """

    def __init__(self, share: float) -> None:
        self.free_at = -inf
        self._share = share
        self._charged = Moment(-inf, 0.0)

    def charge(self, began: Moment, ended: Moment) -> None:
        """Account for a piece that has just ended."""
        began, self._charged = max(began, self._charged), ended
        took_s = ended.at - began.at
        # Busy clients have had their turn already, and would otherwise slow it down twice.
        own_s = max(took_s / 2, took_s - (ended.clients_s - began.clients_s))
        rest_s = max(0.0, min(own_s, LONGEST_PIECE_S) / self._share - took_s)
        self.free_at = ended.at + max(0.0, self.free_at - began.at) + rest_s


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
