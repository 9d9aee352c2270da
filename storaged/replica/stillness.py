"""Whether a disk still gets on with what waits for it: pure.

Always holds:
- Time is counted in looks, not by a clock: while the daemon itself stands still (it is stopped, its
  machine is paused) nobody looks, and the disk is not to blame.
- A disk that is busy gets on: whatever ends, or is done on the disk, begins the count anew.
"""

from __future__ import annotations


class Stillness:
    """For how many looks work of one kind has waited, and the disk has done nothing of it."""

    def __init__(self) -> None:
        self.under_way = 0
        self._looks = 0
        self._done: int | None = None

    def begin(self) -> None:
        """Some work waits for the disk from now on."""
        if not self.under_way:
            # The first look only tells what the disk had done before.
            self._looks = -1
        self.under_way += 1

    def end(self) -> None:
        """Some work is done, or has failed."""
        self.under_way -= 1
        self._looks = -1

    def look(self, done: int | None) -> int:
        """Return the number of looks in a row at which nothing had moved.

        Args:
            done: how much the disk has done so far, by its own count; None if that is not known,
                or does not count: then only work that ends shows that it gets on.
        """
        is_moving = done is not None and done != self._done
        self._done = done
        self._looks = 0 if is_moving or not self.under_way else self._looks + 1
        return max(self._looks, 0)
