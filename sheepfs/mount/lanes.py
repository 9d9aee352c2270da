"""An open disk's place in the mount's scheduler."""

from __future__ import annotations

from sheepfs.core.traffic import Traffic
from sheepfs.runtime.scheduler import SMALL_COST, WRITE_WINDOW, Lane, Party, Scheduler

LARGE = 32 << 10
"""Reads and writes of more bytes have lanes of their own. Such writes are never batched."""
_COST_PER_DRIVE = 64 << 10
"""About five small reads. With fewer, a drive idles whenever the mount is late."""


class Lanes:
    """The queues of one disk.

    Reads have their own, so that they go on while the cluster takes no writes. So have discards,
    which a full cluster needs. Large requests queue apart from small ones, so that a guest does
    not wait behind the backup of its own disk.
    """

    __slots__ = ("discards", "large_reads", "large_writes", "party", "reads", "writes")

    def __init__(self, scheduler: Scheduler, traffic: Traffic) -> None:
        self.party = party = Party(traffic=traffic)
        self.reads = Lane(scheduler, party)
        self.large_reads = Lane(scheduler, party)
        self.writes = Lane(scheduler, party)
        self.writes.limit = WRITE_WINDOW
        self.large_writes = Lane(scheduler, party)
        self.discards = Lane(scheduler, party)

    def set_drives(self, count: int) -> None:
        """Let the window of small reads shrink to what keeps so many drives busy."""
        self.reads.least_limit = max(count * _COST_PER_DRIVE, SMALL_COST)

    def for_reads(self, is_large: bool) -> Lane:
        """Return the queue of large reads, or that of small ones."""
        return self.large_reads if is_large else self.reads
