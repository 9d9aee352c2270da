"""Whether a disk makes progress on pending work. Pure.

Always holds:
- Time is counted in polls, not by a clock: while the daemon is suspended, or its machine is paused,
  there are no polls, and the disk is not blamed.
- A busy disk is not hung: any completed work or disk activity resets the count.
"""

from __future__ import annotations


class Stillness:
    """Counts the polls during which work of one kind was pending without progress."""

    def __init__(self) -> None:
        self.under_way = 0
        self.ended = 0
        self._looks = 0
        self._done: int | None = None

    def begin(self) -> None:
        """Some work waits for the disk from now on."""
        if not self.under_way:
            # The first poll only takes a baseline.
            self._looks = -1
        self.under_way += 1

    def end(self) -> None:
        """Some work is done, or has failed."""
        self.under_way -= 1
        self.ended += 1
        self._looks = -1

    def look(self, done: int | None) -> int:
        """Return the number of consecutive polls without progress.

        Args:
            done: the disk's own I/O counter; None if it is unknown or to be ignored: then only
                completed work counts as progress.
        """
        is_moving = done is not None and done != self._done
        self._done = done
        self._looks = 0 if is_moving or not self.under_way else self._looks + 1
        return max(self._looks, 0)
