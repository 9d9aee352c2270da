"""The modification time of a disk: what follows which, and what `touch` overrules.

Backup tools skip a file whose size and time are unchanged, and many compare whole seconds. So a
change moves the time to a later second, even if this host's clock has not reached that second.
Source: docs/internals/stat.md.
"""

from __future__ import annotations

import math

from sheepfs.core.records import VdiRecord

MOST_SKEW_S = 2 * 86_400.0
"""A time that is further ahead was set by a user or a broken clock, and the present replaces it."""
MOST_LEAD_S = 60
"""Changes in quick succession take the time at most this far ahead of the clock."""
LEAST_STEP_S = 1e-6


def next_time(last: float, now: float) -> float:
    """Return the time of a change at `now`, for a disk that has shown the time `last`."""
    return now if last - now > MOST_SKEW_S else later_time(last, now)


def later_time(last: float, now: float) -> float:
    """Like `next_time`, for a time that must not go back, however far ahead of the clock it is."""
    if math.floor(last - now) == MOST_LEAD_S:
        return last + LEAST_STEP_S
    return max(now, math.floor(last) + 1.0)


def shown_time(record: VdiRecord, stamp: float) -> float:
    """Return a disk's time, given the time of its holder's last change; 0 if it has made none."""
    return stamp if stamp > record.touched_after else record.modified
