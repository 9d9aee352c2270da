"""Turns the cluster's history into SVG charts. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sheepfs.api.analysis.history import FIGURES, Figure, columns
from sheepfs.api.text import moment
from sheepfs.core.curves import HOUR, MONTH, CurvePoint, Curves, Span

HEIGHT = 100
HEADROOM = 4
"""Margin above the highest point, so that the line is not clipped."""
STRIPES = 32
"""Number of tooltip areas in a chart."""


class Drawn(NamedTuple):
    """A curve's line and filled area, as SVG paths."""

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
    """

    name: str
    width: int
    lines: Sequence[Drawn]
    columns: Sequence[Stripe]
    summary: str
    begin: str
    top: str


def draw(curves: Curves, span: Span) -> list[Chart]:
    """Return the charts of a span; empty if it has no data."""
    points = curves[span.name]
    return [_chart(figure, points, span) for figure in FIGURES] if points else []


def draw_load(points: Sequence[CurvePoint]) -> list[Chart]:
    """Return the charts of one disk's last hour; empty without data."""
    figures = [figure for figure in FIGURES if figure.name in ("Requests", "Traffic", "Latency")]
    return [_chart(figure, points, HOUR) for figure in figures] if points else []


def _chart(figure: Figure, points: Sequence[CurvePoint], span: Span) -> Chart:
    end = points[-1].at
    found = [(line.name, columns(points, span, end, line.value)) for line in figure.lines]
    if figure.limit:
        highest = figure.limit(points[-1])
        top = f"of {figure.say(highest)}"
    else:
        known = [value for _, values in found for value in values if value is not None]
        highest = max(known, default=0.0)
        top = f"peak {figure.say(highest)}" if highest else ""
    lines = [
        Drawn(name, _last(figure, values), *_paths(values, highest or 1.0))
        for name, values in found
    ]
    each = -(-span.steps // STRIPES)
    stripes = [
        Stripe(first, each, text)
        for first in range(0, span.steps, each)
        if (text := _tooltip(figure, found, first, first + each, end, span))
    ]
    summary = ", ".join(f"{line.name} {line.last} now" for line in lines)
    if top:
        summary += f", {top}"
    return Chart(
        *(figure.name, span.steps, lines, stripes, summary),
        *(_moment(end - (span.steps - 1) * span.step_s, span), top),
    )


def _last(figure: Figure, values: Sequence[float | None]) -> str:
    """Format the latest value."""
    return "none" if values[-1] is None else figure.say(values[-1])


def _paths(values: Sequence[float | None], highest: float) -> tuple[str, str]:
    """Return the line and the area below it; they have gaps where nothing is known."""
    line, area, begin = "", "", -1
    for x, value in enumerate([*values, None]):
        if value is not None:
            y = HEIGHT - round((HEIGHT - HEADROOM) * value / highest, 1)
            line += f"{'M' if begin < 0 else 'L'}{x + 0.5:g} {y:g}"
            area += f"{f'M{x + 0.5:g} {HEIGHT}' if begin < 0 else ''}L{x + 0.5:g} {y:g}"
            begin = x if begin < 0 else begin
        elif begin >= 0:
            area += f"L{x - 0.5:g} {HEIGHT}Z"
            begin = -1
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
    """Format a time of day or, for the month chart, a date."""
    return moment(at, "%d %b" if span == MONTH else "%H:%M")
