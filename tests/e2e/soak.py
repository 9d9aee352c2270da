"""Whether tests run at the lengths that the project promises, or cut to fit into `tools/test`."""

from __future__ import annotations

import os
from collections.abc import Iterable

import pytest

SOAK = os.environ.get("SHEEPFS_SOAK") == "1"
slow = pytest.mark.slow
"""Left out by `tools/test`; run by `tools/test --all`, and whenever it is named."""
only_at_full_length = pytest.mark.skipif(not SOAK, reason="only with SHEEPFS_SOAK=1")
"""For more seeds or a greater length of what another test does, and for nothing else."""


def quick_or_slow(quick, more):
    """Return the values to parametrize with; `more` are `slow`."""
    return [*quick, *(pytest.param(value, marks=slow) for value in more)]


def always_or_at_full_length(always: Iterable[object], more: Iterable[object]) -> list[object]:
    """Return the values to parametrize with; `more` are skipped in a run that is cut."""
    return [*always, *(pytest.param(value, marks=only_at_full_length) for value in more)]
