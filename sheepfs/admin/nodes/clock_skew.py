"""Clock skew, from the times in the nodes' STATUS. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median_high, median_low

from sheepfs.core.node_status import Statuses, reports_of
from sheepfs.runtime.units import format_duration

MOST_SKEW_S = 30.0
"""No I/O depends on clocks (I13); certificates, schedules and retention do."""


def clock_offsets(statuses: Statuses) -> dict[int, float]:
    """Return how far each node's clock is ahead of this host's. Older versions do not tell."""
    return {
        node: report.clock_offset_s
        for node, report in reports_of(statuses).items()
        if report.clock_offset_s is not None
    }


def cluster_offset(offsets: Mapping[int, float]) -> float:
    """Return the offset of the median clock; this host's breaks a tie."""
    values = list(offsets.values()) or [0.0]
    return min(median_low(values), median_high(values), key=abs)


def describe_skew(skew_s: float) -> str:
    """Say how a clock differs from the median."""
    side = "ahead of" if skew_s > 0 else "behind"
    return f"{format_duration(abs(skew_s))} {side} the cluster's"
