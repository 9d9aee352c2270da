"""Locks that keep a snapshot from being deleted until a given time.

Always holds: a final lock can be extended, but never shortened.
"""

from __future__ import annotations

from typing import NamedTuple

LATEST = 253_402_128_000.0
"""9999-12-30, the last day that can be shown as a date in every time zone."""


class SnapshotLock(NamedTuple):
    """A lock. All times are in seconds since 1970.

    Attributes:
        since: when it was set, or changed last.
        until: when it expires.
        final_from: from then on it can only be made longer; 0: it is never final.
    """

    since: float = 0.0
    until: float = 0.0
    final_from: float = 0.0

    def holds(self, now: float) -> bool:
        """Return whether the snapshot cannot be deleted."""
        return now < self.until

    def is_final(self, now: float) -> bool:
        """Return whether nobody can end it."""
        # The time at which it was set has passed, even if this host's clock is behind.
        return self.holds(now) and 0 < self.final_from <= max(now, self.since)

    def may_become(self, new: SnapshotLock, now: float) -> bool:
        """Return whether another lock may take its place, or none (`UNLOCKED`)."""
        return not self.is_final(now) or (new.is_final(now) and new.until >= self.until)


UNLOCKED = SnapshotLock()
