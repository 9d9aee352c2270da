"""The counters that can run out, and how much of them is used. Pure.

Always holds: a counter at its end refuses, and never wraps (I4).
Source: docs/reference/limits.md.
"""

from __future__ import annotations

from typing import NamedTuple

from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import MAX_WIDE_SERIAL, SEQUENCE_BITS
from sheepfs.core.stripes import COLD_POOLS

WARN_AT = 0.9
"""Of a counter that lasts 50 years, five are left then."""
_MOVE = "copy the disks to a new cluster (sheepctl backup)"


class Counter(NamedTuple):
    """What is counted, the last number, and what an operator can do about its end."""

    what: str
    last: int
    remedy: str = _MOVE

    def checked(self, number: int) -> int:
        """Return a number that is about to be issued. Raises UsageError: it is past the end."""
        if number > self.last:
            raise UsageError(f"all {self.last} {self.what} are used up: {self.remedy}")
        return number

    def warning(self, number: int) -> str:
        """Return a reason for the cluster's health; empty while the end is far."""
        if number < WARN_AT * self.last:
            return ""
        percent = number * 100 // self.last
        return f"{percent} % of the {self.what} are used; before they end, {self.remedy}"


COUNTERS = {
    "layer": Counter("layer ids", MAX_WIDE_SERIAL),
    "vdi": Counter("ids of disks and snapshots", (1 << 32) - 1),
    "node": Counter("node ids", (1 << 31) - 1),
    "epoch": Counter("epochs of the cluster map", (1 << 32) - 1),
    "cold_pool": Counter("ids of cold pools", len(COLD_POOLS), "stop replacing pools"),
    "generation": Counter(
        "attaches of a disk", (1 << 64 - SEQUENCE_BITS) - 1, "replace it by a clone of a snapshot"
    ),
    "restore": Counter("generations that restores of metadata skip", (1 << 64 - SEQUENCE_BITS) - 1),
}
