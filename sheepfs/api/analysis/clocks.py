"""Clock skew, from the times in the nodes' STATUS. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median_high, median_low
from typing import Any

from sheepfs.units import format_duration

MOST_SKEW_S = 30.0
"""No I/O depends on clocks (I13); certificates, schedules and retention do."""
Statuses = Mapping[int, Mapping[str, Any] | str]


def clock_offsets(statuses: Statuses) -> dict[int, float]:
    """Return how far each node's clock is ahead of this host's. Older versions do not tell."""
    return {
        node: status["clock_offset_s"]
        for node, status in statuses.items()
        if not isinstance(status, str) and "clock_offset_s" in status
    }


def cluster_offset(offsets: Mapping[int, float]) -> float:
    """Return the offset of the median clock; this host's breaks a tie."""
    values = list(offsets.values()) or [0.0]
    return min(median_low(values), median_high(values), key=abs)


def describe_skew(skew_s: float) -> str:
    """Say how a clock differs from the median."""
    side = "ahead of" if skew_s > 0 else "behind"
    return f"{format_duration(abs(skew_s))} {side} the cluster's"


def clock_reasons(statuses: Statuses) -> list[str]:
    """Name the nodes whose clocks differ from the median."""
    usual_s = cluster_offset(offsets := clock_offsets(statuses))
    return [
        f"node {node} has clock skew: its clock is {describe_skew(offset_s - usual_s)};"
        " check NTP on its host"
        for node, offset_s in sorted(offsets.items())
        if abs(offset_s - usual_s) > MOST_SKEW_S
    ]


def clock_advice(statuses: Statuses) -> list[str]:
    """Say so if the host that asks has clock skew itself."""
    skew_s = -cluster_offset(clock_offsets(statuses))
    if abs(skew_s) <= MOST_SKEW_S:
        return []
    return [f"clock skew: this host's clock is {describe_skew(skew_s)}; check NTP"]
