"""Turns histories into SVG charts. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from sheepfs.admin.base.text import moment
from sheepfs.admin.health.history.charts import FIGURES, LOAD_FIGURES, Figure, columns
from sheepfs.core.curves import DAY, HOUR, MONTH, CurvePoint, Curves, Span

HEIGHT = 100
HEADROOM = 4
"""Margin above the highest point, so that the line is not clipped."""
STRIPES = 32
"""Number of tooltip areas in a chart."""
MOST_POINTS = 130
"""Of a line. With more, its zigzag would become a band that covers the other lines."""
_ROUND = (1, 2, 4, 6, 8, 10)
"""The first digits of a scale's top. Their halves are round too."""


class Drawn(NamedTuple):
    """A curve's line and filled area, as SVG paths. `last` is its figure in the legend."""

    name: str
    last: str
    path: str
    area: str


class Stripe(NamedTuple):
    """A vertical slice of a chart, and its tooltip."""

    x: int
    width: int
    text: str


class Chart(NamedTuple):
    """A chart, ready for the template.

    Attributes:
        summary: a description for screen readers.
        top: the label of the maximum; empty if all values are 0.
        scale: the labels of the top, the middle and the bottom.
        shaded: the times in which a disk waited.
    """

    name: str
    width: int
    lines: Sequence[Drawn]
    columns: Sequence[Stripe]
    summary: str
    begin: str
    top: str
    scale: Sequence[str] = ()
    middle: str = ""
    end: str = ""
    shaded: Sequence[Stripe] = ()


def draw(curves: Curves, span: Span) -> list[Chart]:
    """Return the charts of a span; empty if it has no data."""
    points = curves[span.name]
    return [_chart(each, points, span, points[-1].at, _last) for each in FIGURES] if points else []


def draw_load(
    points: Sequence[CurvePoint],
    span: Span = HOUR,
    until: float | None = None,
    waits: Sequence[tuple[float, float]] = (),
) -> list[Chart]:
    """Return the charts of one disk or drive; empty without data.

    Args:
        until: where they end; by default at the last point.
        waits: the start and end of each time to shade.
    """
    if not points:
        return []
    end = until or points[-1].at
    shaded = [_shade(*wait, span, end) for wait in waits]
    return [_chart(each, points, span, end, _peak)._replace(shaded=shaded) for each in LOAD_FIGURES]


def _shade(start: float, end: float, span: Span, until: float) -> Stripe:
    first = max(0, math.floor(span.steps - (until - start) / span.step_s))
    last = min(span.steps, math.ceil(span.steps - (until - end) / span.step_s))
    return Stripe(first, max(1, last - first), "")


def _chart(
    figure: Figure,
    points: Sequence[CurvePoint],
    span: Span,
    end: float,
    legend: Callable[[Figure, Sequence[float | None]], str],
) -> Chart:
    found = [(line.name, columns(points, span, end, line.value)) for line in figure.lines]
    peak = max((value or 0.0 for _, values in found for value in values), default=0.0)
    if figure.limit:
        # Before a drive was removed, more may have been used than there is room for now.
        highest = max(figure.limit(points[-1]), peak)
        top = f"of {figure.say(figure.limit(points[-1]))}"
    else:
        highest = _round_up(peak, is_bytes="KiB" in figure.say(1024))
        while highest and not re.search("[1-9]", figure.say(highest / 2)):
            highest *= 10  # The labels of a nearly idle disk would all be rounded to 0.
        top = f"peak {figure.say(peak)}" if peak and legend is _last else ""
    lines = [
        Drawn(name, legend(figure, values), *_paths(values, highest or 1.0))
        for name, values in found
    ]
    each = -(-span.steps // STRIPES)
    stripes = [
        Stripe(first, each, text)
        for first in range(0, span.steps, each)
        if (text := _tooltip(figure, found, first, first + each, end, span))
    ]
    summary = ", ".join(f"{line.name} {line.last}" for line in lines)
    if top:
        summary += f", {top}"
    scale = [figure.say(value) if value else "" for value in (highest, highest / 2)] + ["0"]
    begin, middle, last = (_moment(end - part * span.length_s, span) for part in (1, 0.5, 0))
    return Chart(figure.name, span.steps, lines, stripes, summary, begin, top, scale, middle, last)


def _round_up(value: float, *, is_bytes: bool) -> float:
    """Return the next round number; for bytes, round in the unit in which they are shown."""
    if value <= 0:
        return 0.0
    unit = 1024.0 ** math.floor(math.log(value, 1024)) if is_bytes and value >= 1 else 1.0
    if is_bytes and value > 800 * unit:
        return 1024 * unit
    unit *= 10.0 ** math.floor(math.log10(value / unit))
    return next((first * unit for first in _ROUND if first * unit >= value), value)


def _peak(figure: Figure, values: Sequence[float | None]) -> str:
    """Format the highest value."""
    peak = max(filter(None, values), default=0.0)
    return f"up to {figure.say(peak)}" if peak else "none"


def _last(figure: Figure, values: Sequence[float | None]) -> str:
    """Format the latest value."""
    return "none" if values[-1] is None else figure.say(values[-1])


def _paths(values: Sequence[float | None], highest: float) -> tuple[str, str]:
    """Return the line and the area below it; they have gaps where nothing is known."""
    each = -(-len(values) // MOST_POINTS)
    runs: list[list[tuple[float, float]]] = [[]]
    for first in range(0, len(values), each):
        steps = values[first : first + each]
        # The highest of them, so that a short wait still shows in a long chart.
        if known := [value for value in steps if value is not None]:
            y = HEIGHT - round((HEIGHT - HEADROOM) * max(known) / highest, 1)
            runs[-1].append((first + len(steps) / 2, y))
        else:
            runs.append([])
    line = area = ""
    for run in filter(None, runs):
        corners = "L".join(f"{x:g} {y:g}" for x, y in run)
        # A lone point shows as a dot only if a line starts there.
        line += f"M{corners}" if len(run) > 1 else f"M{corners}h0"
        area += f"M{run[0][0]:g} {HEIGHT}L{corners}V{HEIGHT}Z"
    return line, area


def _tooltip(
    figure: Figure,
    found: Sequence[tuple[str, Sequence[float | None]]],
    first: int,
    end: int,
    now: float,
    span: Span,
) -> str:
    """Return a stripe's tooltip: the highest values in it."""
    parts = [
        f"{name} {figure.say(max(known))}"
        for name, values in found
        if (known := [value for value in values[first:end] if value is not None])
    ]
    at = now - (span.steps - 1 - first) * span.step_s
    return f"{_moment(at, span)}: {', '.join(parts)}" if parts else ""


def _moment(at: float, span: Span) -> str:
    """Format a time as exactly as a chart of this length needs it."""
    if span == MONTH:
        return moment(at, "%d %b")
    return moment(at, "%d %b %H:%M" if span.length_s >= DAY.length_s else "%H:%M")
