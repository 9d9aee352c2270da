"""Whether something grows from week to week, although each week is like the last. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

Figures = Counter[tuple[str, str]]
"""(unit, of what) -> how many there are at the end of a week, or were needed during it."""

WARM_WEEKS = 2
"""Until then, retention keeps more each week."""
LEAST_WEEKS = WARM_WEEKS + 2
WINDOW_WEEKS = 4
NOISE = {
    "KiB": (0.02, 64),
    "files": (0.1, 4),
    "etcd keys": (0.0, 0),
    "etcd bytes": (0.05, 256),
    "items in memory": (0.25, 32),
    "KiB of memory": (0.05, 1024),
    "KiB of etcd": (0.05, 256),
    "threads": (0.1, 1),
    "messages": (0.1, 2),
    "etcd calls": (0.1, 2),
    "keys read": (0.1, 2),
    "system calls": (0.1, 16),
}
"""Unit -> by which share, and how many more, two windows may differ; shorter ones by more."""


def _windows(weeks: Sequence[Figures]) -> tuple[int, int]:
    """Return where the early window begins, and the length of both.

    With too few weeks for three windows, they are shorter and the early one follows the warm-up.
    """
    assert len(weeks) >= LEAST_WEEKS, f"{len(weeks)} weeks show no trend"
    first = WINDOW_WEEKS if len(weeks) >= 3 * WINDOW_WEEKS else WARM_WEEKS
    return first, min(WINDOW_WEEKS, (len(weeks) - first) // 2)


def compare(weeks: Sequence[Figures]) -> dict[tuple[str, str], tuple[float, float]]:
    """Return each figure's mean in the second window and in the last."""
    first, size = _windows(weeks)
    early, late = sum(weeks[first : first + size], Counter()), sum(weeks[-size:], Counter())
    return {key: (early[key] / size, late[key] / size) for key in sorted(early | late)}


def check(weeks: Sequence[Figures]) -> None:
    """Raise AssertionError if any figure has grown."""
    scale = WINDOW_WEEKS / _windows(weeks)[1]
    grown = [
        f"{unit}, {what}: from {early:,.1f} to {late:,.1f}"
        for (unit, what), (early, late) in compare(weeks).items()
        if late - early > scale * (early * NOISE[unit][0] + NOISE[unit][1])
    ]
    assert not grown, "growth while the live data does not grow:\n  " + "\n  ".join(grown)
