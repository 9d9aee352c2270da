"""The vote among copies of one version: one never overrules two that agree."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable
from typing import TypeVar

_Vote = TypeVar("_Vote", bound=Hashable)


def majority(votes: Iterable[_Vote]) -> _Vote | None:
    """Return what at least two say, and more than say anything else; None if nothing is."""
    counts = Counter(votes).most_common(2)
    runner_up = counts[1][1] if len(counts) > 1 else 1
    return counts[0][0] if counts and counts[0][1] > runner_up else None
