"""The modification time of a VDI that is held here.

Always holds:
- Within an attach the stamp only grows, whatever the clock does.
- A change moves it at once, and to a later whole second within `STEP_EVERY_S`.
- A stamp that other hosts learn before they can read the change is followed by another one.
Source: docs/internals/stat.md.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

import trio

from sheepfs.core.file_times import LEAST_STEP_S, later_time, next_time, shown_time
from sheepfs.metadata.attach import Attachment

STEP_EVERY_S = 1.0
"""The stamp skips to the next second at most this often, so that it does not outrun the clock."""


class Stamps:
    """Turns the times of changes into `attachment.stamp`, when somebody looks at that."""

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment
        self._changed = 0.0
        """The time of a change that has no second of its own yet; 0 if there is none."""
        self._is_new = False
        """That change has not moved the stamp at all."""
        self._is_early = False
        """The stamp was published while changes were in flight."""
        self._published = 0.0
        self._stepped_at = -math.inf
        self._was_empty = not attachment.record.size

    def note(self, changed: float) -> None:
        """Take the time of a change, in seconds since 1970."""
        self._changed, self._is_new = changed, True

    def advance(self, *, at_once: bool = False) -> None:
        """Bring the stamp up to date. `at_once`: there will be no later call."""
        if not self._changed:
            return
        held, now = self._attachment, trio.current_time()
        last = max(shown_time(held.record, held.stamp), held.assumed_time)
        if self._was_empty and not held.stamp:
            # Tools notice the new size. So a file that was just copied in need not be dated ahead.
            held.stamp = min(
                next_time(last, self._changed), max(self._changed, last + LEAST_STEP_S)
            )
            self._changed = 0.0
            return
        if math.floor(next_time(last, self._changed)) == math.floor(last):
            # The time was as far ahead as it may be. Only the clock's progress frees a new second.
            self._changed = time.time()
        stamp = next_time(last, self._changed)
        if held.stamp:
            stamp = max(stamp, later_time(held.stamp, self._changed))
        if stamp > self._changed and not at_once and now < self._stepped_at + STEP_EVERY_S:
            if self._is_new:
                held.stamp = max(self._changed, held.stamp + LEAST_STEP_S)
        else:
            if stamp > self._changed:
                self._stepped_at = now
            if math.floor(stamp) != math.floor(last):
                self._changed = 0.0
            held.stamp = max(stamp, held.stamp + LEAST_STEP_S)
        self._is_new = False

    def publish(self, is_complete: Callable[[], bool], *, is_last: bool = False) -> float:
        """Return the stamp for other hosts. `is_complete`: whether they can read all changes."""
        if self._is_early:
            self.note(time.time())
        self.advance(at_once=is_last)
        self._is_early = self._attachment.stamp != self._published and not is_complete()
        self._published = self._attachment.stamp
        return self._published

    def overrule(self) -> float:
        """Return a stamp that covers all changes so far, for a user who sets another time."""
        self.advance(at_once=True)
        self._changed, self._is_early = 0.0, False
        self._published = self._attachment.stamp
        return self._published
