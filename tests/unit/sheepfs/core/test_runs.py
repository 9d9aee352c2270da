"""Runs and ranges, against what they stand for."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from sheepfs.core.runs import bit_ranges, ranges, runs


@given(st.lists(st.integers(0, 2), max_size=40))
def test_runs_cover_everything_once_and_differ_from_their_neighbours(values: list[int]) -> None:
    found = runs(values)
    assert [value for start, end, value in found for _ in range(start, end)] == values
    assert all(before[1:] != (after[0], after[2]) for before, after in pairwise(found))
    assert runs(values, bool) == runs([bool(value) for value in values])


@given(st.sets(st.integers(0, 40)))
def test_ranges_cover_exactly_the_numbers_and_do_not_touch(numbers: set[int]) -> None:
    found = ranges(sorted(numbers))
    assert {n for start, end in found for n in range(start, end)} == numbers
    assert all(before[1] < after[0] for before, after in pairwise(found))
    assert list(bit_ranges(sum(1 << number for number in numbers))) == found
