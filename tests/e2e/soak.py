"""When a test runs, and whether at full length: see docs/internals/testing.md."""

from __future__ import annotations

import os
from collections.abc import Iterable

import pytest

SOAK = os.environ.get("SHEEPFS_SOAK") == "1"
slow = pytest.mark.slow
"""Left out by `tools/test`; run by `tools/test --all`, and whenever it is named."""
in_soak = pytest.mark.soak
"""Left out by `tools/test --all` too; run in a soak, and whenever it is named."""
only_at_full_length = pytest.mark.full_length
"""Run only in a soak: for more seeds or a greater length of what another test does."""


def gate_cases(*ids):
    """Mark a parametrized test: the cases with these ids stay in the gate, the rest are `in_soak`.

    An id is what pytest shows in brackets, so it can name one combination of several parameters.
    """
    return pytest.mark.gate_cases(*ids)


def quick_or_slow(quick, more):
    """Return the values to parametrize with; `more` are `slow`."""
    return [*quick, *(pytest.param(value, marks=slow) for value in more)]


def always_or_in_soak(always, more):
    """Return the values to parametrize with; `more` are the rest of a matrix."""
    return [*always, *(pytest.param(value, marks=in_soak) for value in more)]


def always_or_at_full_length(always: Iterable[object], more: Iterable[object]) -> list[object]:
    """Return the values to parametrize with; `more` are left out of a run that is cut."""
    return [*always, *(pytest.param(value, marks=only_at_full_length) for value in more)]
