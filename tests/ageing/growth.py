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
    "KiB": (0.05, 256),
    "files": (0.05, 16),
    "etcd keys": (0.0, 0),
    "etcd bytes": (0.05, 256),
    "items in memory": (0.25, 48),
    "KiB of memory": (0.05, 2048),
    "requests": (0.1, 2),
}
"""Unit -> by which share, and how many more, two windows may differ."""


def compare(weeks: Sequence[Figures]) -> dict[tuple[str, str], tuple[float, float]]:
    """Return each figure's mean in the second window and in the last.

    With too few weeks for that, the windows are shorter and the first follows the warm-up.
    """
    assert len(weeks) >= LEAST_WEEKS, f"{len(weeks)} weeks show no trend"
    first = WINDOW_WEEKS if len(weeks) >= 3 * WINDOW_WEEKS else WARM_WEEKS
    size = min(WINDOW_WEEKS, (len(weeks) - first) // 2)
    early, late = sum(weeks[first : first + size], Counter()), sum(weeks[-size:], Counter())
    return {key: (early[key] / size, late[key] / size) for key in sorted(early | late)}


def check(weeks: Sequence[Figures]) -> None:
    """Raise AssertionError if any figure has grown."""
    grown = [
        f"{unit}, {what}: from {early:,.1f} to {late:,.1f}"
        for (unit, what), (early, late) in compare(weeks).items()
        if late > early * (1 + NOISE[unit][0]) + NOISE[unit][1]
    ]
    assert not grown, "growth while the live data does not grow:\n  " + "\n  ".join(grown)
