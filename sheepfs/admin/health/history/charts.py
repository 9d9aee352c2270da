"""Charts and a fill forecast from the cluster's history. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from sheepfs.core.curves import DAY, MONTH, CurvePoint, Curves, Span
from sheepfs.runtime.units import format_size

LEAST_POINTS = 8
"""Fewer points are not enough for a forecast."""
LONGEST_S = 2 * 365 * 86400.0
"""Forecasts further ahead than this are not reported."""


class Line(NamedTuple):
    """One curve; where there is no value, it has a gap."""

    name: str
    value: Callable[[CurvePoint], float | None]


class Figure(NamedTuple):
    """Lines that share one chart.

    Attributes:
        say: formats a value with its unit.
        limit: returns the upper bound of the values; None: unbounded.
    """

    name: str
    lines: Sequence[Line]
    say: Callable[[float], str]
    limit: Callable[[CurvePoint], float] | None = None


def format_count(number: float) -> str:
    """Format a request count, with one decimal if it is small."""
    return f"{number:,.1f}" if 0 < number < 10 else f"{number:,.0f}"


def format_latency(seconds: float) -> str:
    """Format the time of a request: `0.25 ms`, `40 ms`, `2.1 s`."""
    if seconds >= 1:
        return f"{seconds:,.1f} s"
    return f"{seconds * 1000:.0f} ms" if seconds >= 0.01 else f"{seconds * 1000:.2f} ms"


LOAD_FIGURES = (
    Figure(
        "Requests",
        (
            Line("read", lambda one: one.reads),
            Line("written", lambda one: one.writes),
            Line("flushed", lambda one: one.flushes),
        ),
        lambda value: f"{format_count(value)}/s",
    ),
    Figure(
        "Traffic",
        (
            Line("read", lambda one: one.read_bytes),
            Line("written", lambda one: one.written_bytes),
        ),
        lambda value: f"{format_size(value)}/s",
    ),
    Figure(
        "Latency",
        (
            Line("mean", lambda one: one.latency_s if one.requests else None),
            Line("flush", lambda one: one.flush_latency_s if one.flushes else None),
        ),
        format_latency,
    ),
    Figure("Longest request", (Line("any kind", lambda one: one.worst_s or None),), format_latency),
)
"""Those that a single disk or drive has, too."""
FIGURES = (
    *LOAD_FIGURES,
    Figure(
        "Recovery",
        (Line("copied", lambda one: one.recovered_bytes),),
        lambda value: f"{format_size(value)}/s",
    ),
    Figure("Space", (Line("used", lambda one: one.used),), format_size, lambda one: one.total),
)


class FillForecast(NamedTuple):
    """Time until the disks are full, at the fill rate of the last `over_s` seconds."""

    left_s: float
    over_s: float

    def __str__(self) -> str:
        """Return half a sentence."""
        return f"full in about {_about(self.left_s)}, at the pace of the last {_about(self.over_s)}"


def pace(curves: Curves) -> FillForecast | None:
    """Return when the disks will be full; None: not soon, or too little data."""
    for span in (MONTH, DAY):
        points = curves[span.name]
        # Ignore points from when the capacity was different.
        points = [one for one in points if one.total and one.total == points[-1].total]
        if len(points) < LEAST_POINTS:
            continue
        over_s = points[-1].at - points[0].at
        mean_at = sum(one.at for one in points) / len(points)
        spread = sum((one.at - mean_at) ** 2 for one in points)
        per_s = sum((one.at - mean_at) * one.used for one in points) / spread
        left = points[-1].total - points[-1].used
        return FillForecast(left / per_s, over_s) if per_s * LONGEST_S > left else None
    return None


def _about(seconds: float) -> str:
    """Return a time in one unit: `5 hours`, `12 days`, `3 months`."""
    hours = seconds / 3600
    unit, count = (
        ("hour", hours)
        if hours < 48
        else ("day", hours / 24)
        if hours < 60 * 24
        else ("month", hours / 24 / 30.4)
    )
    whole = max(round(count), 1)
    return f"{whole} {unit}{'s' * (whole > 1)}"


def columns(
    points: Sequence[CurvePoint],
    span: Span,
    now: float,
    value: Callable[[CurvePoint], float | None],
) -> list[float | None]:
    """Return one value for each step of a span; None where there is no data."""
    found: list[float | None] = [None] * span.steps
    for one in points:
        place = span.steps - 1 - int((now - one.at) // span.step_s)
        if 0 <= place < span.steps:
            found[place] = value(one)
    return found
